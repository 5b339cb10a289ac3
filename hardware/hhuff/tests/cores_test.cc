#include <optional>

#include <gtest/gtest.h>

#include "Vhhuff_decoder1.h"
#include "Vhhuff_decoder2.h"
#include "Vhhuff_decoder4.h"
#include "Vhhuff_decoder8.h"
#include "Vhhuff_encoder1.h"
#include "Vhhuff_encoder2.h"
#include "Vhhuff_encoder4.h"
#include "Vhhuff_encoder8.h"
#include "gradwire/methods.h"
#include "hhuff/host/frames.h"
#include "hhuff/simulator/simulated_cores.h"
#include "samples.h"

namespace gradwire::hardware::hhuff {
namespace {

/// The encoder makes a tensor's first choice from this many values.
constexpr std::size_t kLookahead = 160;

std::unique_ptr<SimulatedCores> make_cores(unsigned lanes) {
  if (lanes == 1) return std::make_unique<VerilatedCores<Vhhuff_encoder1, Vhhuff_decoder1, 1>>();
  if (lanes == 2) return std::make_unique<VerilatedCores<Vhhuff_encoder2, Vhhuff_decoder2, 2>>();
  if (lanes == 4) return std::make_unique<VerilatedCores<Vhhuff_encoder4, Vhhuff_decoder4, 4>>();
  return std::make_unique<VerilatedCores<Vhhuff_encoder8, Vhhuff_decoder8, 8>>();
}

frame::TensorBody body_of(const Bytes& frame) {
  const frame::Prelude prelude = frame::read_prelude(frame);
  return frame::read_tensor_body(frame, prelude.header_bytes, 0, prelude.checksums(), UINT64_MAX);
}

format::BlockChoice choice_of(const Bytes& frame, std::size_t block) {
  return format::BlockChoice::from_byte(body_of(frame).index[0].block_choices[block], 0);
}

template <typename Decode>
std::optional<Bytes> verdict(Decode decode) {
  try {
    return decode();
  } catch (const Error&) {
    return std::nullopt;
  }
}

class Bench : public ::testing::TestWithParam<unsigned> {
 protected:
  Bytes encode(const TensorView& tensor) {
    Bytes frame;
    encode_tensor(*cores_, tensor, false, frame);
    return frame;
  }

  /// Goes from core to library, core to core and library to core, and returns the core's frame.
  Bytes expect_round_trips(const TensorView& tensor) {
    SCOPED_TRACE(formatted("{} bytes of {}", tensor.data.size(), dtype_name(tensor.dtype)));
    const Bytes data(tensor.data.begin(), tensor.data.end());
    Bytes frame = encode(tensor);
    EXPECT_TRUE(decompress(frame).data == data);
    EXPECT_TRUE(decode_frame(*cores_, frame) == data);
    // The library stores a tensor that it cannot shrink.
    const Bytes theirs = compress(tensor, parse_method("hhuff"));
    if (body_of(theirs).header.pipeline == frame::Pipeline::hybrid_huffman) {
      EXPECT_TRUE(decode_frame(*cores_, theirs) == data);
    }
    return frame;
  }

  Bytes expect_round_trips(const Words& words) {
    return expect_round_trips(Sample(random_dtype(), words).view());
  }

  DType random_dtype() { return random_() % 2 == 0 ? DType::bf16 : DType::f32; }
  void stall_at_random() { cores_->stall(Stalls::at_random(random_)); }
  SimulatedCores& cores() { return *cores_; }
  Random& random() { return random_; }

 private:
  std::unique_ptr<SimulatedCores> cores_ = make_cores(GetParam());
  Random random_{GetParam()};
};

// Narrow cores take the longest to simulate, so only the widest gets the long tests.
class AnyWidth : public Bench {};
class Widest : public Bench {};

TEST_P(Widest, CodeAllValuesOfGradientsAlmostAsWellAsTheLibrary) {
  for (const std::string name : {
           "gpt-fp32-mid",
           "gpt-bf16amp-mid-r0",
           "gpt-bf16-mid-r0",
           "resnet18-bf16-mid-r0",
           "vgg16-bf16-mid-r0",
       }) {
    SCOPED_TRACE(name);
    const TensorFile file(GRADWIRE_TESTS_DIR "/data/" + name + ".safetensors");
    double excess = 0;
    for (const TensorView& tensor : file.tensors()) {
      const Bytes frame = expect_round_trips(tensor);
      excess += static_cast<double>(std::ssize(frame) -
                                    std::ssize(compress(tensor, parse_method("hhuff"))));
      for (const frame::ChunkEntry& entry : body_of(frame).index)
        EXPECT_NE(entry.kind, frame::ChunkKind::stored);
    }
    EXPECT_LT(excess / static_cast<double>(file.content().size()), 0.005);
  }
}

TEST_P(Widest, WriteAFileThatTheLibraryReadsAndLeaveItOtherDtypes) {
  for (const std::string name : {"vgg16-bf16-mid-r0", "resnet18-f16-mid"}) {
    const TensorFile file(GRADWIRE_TESTS_DIR "/data/" + name + ".safetensors");
    cores().encoded() = cores().decoded() = {};
    EXPECT_TRUE(decompress_file(cores(), compress_file(cores(), file)) == file.content());
    EXPECT_EQ(cores().encoded().elements > 0, name.starts_with("vgg16"));
    EXPECT_EQ(cores().decoded().elements > 0, name.starts_with("vgg16"));
  }
}

TEST_P(AnyWidth, DecodeEveryPredictorWithEveryTable) {
  for (std::uint8_t table = 0; table < format::kFixedTables; ++table) {
    for (const Predictor predictor : {Predictor::constant, Predictor::previous, Predictor::mean}) {
      stall_at_random();
      const std::size_t n = (GetParam() == 8 ? 900 : 70) + random()() % (30 * GetParam());
      const Bytes frame = frame_with(predictor, table, n, random());
      EXPECT_TRUE(decode_frame(cores(), frame) == decompress(frame).data) << unsigned{table};
    }
  }
}

// The first values lead the encoder to the table, and the others use all of its codes.
TEST_P(Widest, SelectEveryTableAndWriteAllOfItsCodes) {
  for (std::uint8_t table = 0; table < format::kFixedTables; ++table) {
    bool is_selected = false;
    for (int attempt = 0; attempt < 60 && !is_selected; ++attempt) {
      const Predictor predictor = attempt % 2 == 0 ? Predictor::previous : Predictor::mean;
      Bytes symbols = symbols_for_table(table, kLookahead, random());
      ByteWriter(symbols).bytes(random_bytes(300, 16, random()));
      const Sample sample(DType::bf16,
                          with_exponents(exponents_of(predictor, symbols, random()), random()));
      const Bytes frame = encode(sample.view());
      EXPECT_TRUE(decompress(frame).data == sample.data());
      is_selected = choice_of(frame, 0).fixed_table == table;
    }
    EXPECT_TRUE(is_selected) << unsigned{table};
  }
}

TEST_P(Widest, ChooseEachBlocksPredictorByTheBlockBefore) {
  // An outlier costs `previous` two escapes, and misleads `mean` unless another makes up for it.
  Bytes exponents(3 * format::kBlockValues + 100);
  for (std::size_t i = 0; i < exponents.size(); ++i) {
    std::size_t exponent = 120;
    if (i < 10000) {
      exponent = i / 2;
    } else if (i / format::kBlockValues == 1) {
      exponent += random()() % 8 == 0 ? 40 : 0;
    } else if (i / format::kBlockValues == 2) {
      exponent = 90 + i / 1024 % 3 * 20 + (i % 16 == 3 ? 0 : 30) + (i % 16 == 11 ? 30 : 0);
    }
    exponents[i] = static_cast<std::uint8_t>(exponent);
  }
  const Bytes frame = expect_round_trips(with_exponents(exponents, random()));
  EXPECT_EQ(choice_of(frame, 0).predictor, Predictor::previous);
  EXPECT_EQ(choice_of(frame, 1).predictor, Predictor::previous);
  EXPECT_EQ(choice_of(frame, 2).predictor, Predictor::constant);
  EXPECT_EQ(choice_of(frame, 3).predictor, Predictor::mean);
}

// The format defines the mean by signed residuals, which is not the mean of the exponents here.
TEST_P(AnyWidth, FollowTheMeanWhereResidualsWrapAround) {
  for (const unsigned center : {3U, 120U, 135U, 245U}) {
    Bytes exponents = random_bytes(1200, 256, random());
    for (std::size_t i = 0; i < kLookahead; ++i)
      exponents[i] = static_cast<std::uint8_t>(center + random()() % 4);
    const Bytes frame = expect_round_trips(with_exponents(exponents, random()));
    EXPECT_EQ(choice_of(frame, 0).predictor, Predictor::mean);
  }
}

TEST_P(AnyWidth, KeepEveryBitOfSpecialValues) {
  // Zero, infinity, quiet and signaling NaNs, subnormals, and the extremes of the normal range.
  constexpr std::array<std::uint32_t, 11> kSpecial{
      0,          0x7f800000, 0x7fc00000, 0x7f800001, 0x7fffffff, 1,
      0x00000100, 0x00010000, 0x007fffff, 0x00800000, 0x7f7fffff,
  };
  for (const DType dtype : {DType::bf16, DType::f32}) {
    for (const unsigned spacing : {1U, 9U}) {
      stall_at_random();
      Words words = gradient_like(500, random());
      for (std::size_t i = 0; i < words.size(); i += spacing)
        words[i] = kSpecial[random()() % kSpecial.size()] | (words[i] & kSign);
      expect_round_trips(Sample(dtype, words).view());
    }
  }
}

TEST_P(AnyWidth, CodeTensorsOfOnlyZeros) {
  for (const std::size_t n : {1U, 8U, 33U, GetParam() == 8 ? 65537U : 100U}) {
    stall_at_random();
    expect_round_trips(Words(n));
    expect_round_trips(Words(n, kSign));
    expect_round_trips(with_zeros({}, n, n, true, random()));
  }
}

TEST_P(AnyWidth, CodeEveryShortLengthUnderBackPressure) {
  const std::size_t longest = GetParam() == 8 ? 300 : 40;
  for (std::size_t n = 1; n <= longest; ++n) {
    stall_at_random();
    const std::size_t zeros = random()() % 2 * (random()() % (2 * n));
    expect_round_trips(with_zeros(gradient_like(n, random()), zeros, 3, n % 3 == 0, random()));
  }
}

// Groups, streams and blocks count nonzero values, and chunks count all elements.
TEST_P(AnyWidth, CodeLengthsAroundEachBoundaryOfTheFormat) {
  std::vector<std::size_t> boundaries{32, kLookahead, 1024};
  if (GetParam() == 8) boundaries.insert(boundaries.end(), {16384, 65536});
  for (const std::size_t boundary : boundaries) {
    for (const std::size_t n : {boundary - 1, boundary, boundary + 1}) {
      const Words values = gradient_like(n, random());
      cores().stall({});
      expect_round_trips(values);
      stall_at_random();
      expect_round_trips(with_zeros(values, n / 8, 1 + n % 3 * 20, n % 2 == 0, random()));
    }
  }
}

TEST_P(Widest, CodeChunksOfFewValuesAndOfNone) {
  Words words;
  for (const std::size_t values : {0U, 100U, 13000U, 5U, 4000U})
    std::ranges::copy(
        with_zeros(gradient_like(values, random()), 65536 - values, 900, false, random()),
        std::back_inserter(words));
  expect_round_trips(words);
}

TEST_P(AnyWidth, WriteTheSameFrameWhateverTheWidthAndTheStalls) {
  const Sample sample(DType::f32,
                      with_zeros(gradient_like(17000, random()), 500, 4, true, random()));
  Bytes expected;
  encode_tensor(*make_cores(8), sample.view(), false, expected);
  cores().stall({.input = 10, .output = 10});
  EXPECT_TRUE(encode(sample.view()) == expected);
  EXPECT_TRUE(decode_frame(cores(), expected) == sample.data());
}

TEST_P(Widest, ShrinkTheLowBytesOfAutocastGradientsAndTheirSums) {
  for (const std::uint32_t mask : {0xffff0000U, 0xffffc000U, 0x7fffffffU}) {
    Words words = gradient_like(20000, random());
    for (std::uint32_t& word : words) word &= mask;
    const Sample sample(DType::f32, words);
    const Bytes theirs = compress(sample.view(), parse_method("hhuff"));
    EXPECT_LT(expect_round_trips(sample.view()).size(), theirs.size() + sample.data().size() / 50);
  }
}

TEST_P(Widest, KeepTheirRatesOnALongTensor) {
  const Sample sample(DType::bf16, gradient_like(4 * 65536, random()));
  decode_frame(cores(), encode(sample.view()));
  EXPECT_GE(cores().encoded().rate(), 7.8);
  EXPECT_GE(cores().decoded().rate(), 3.8);
}

TEST_P(AnyWidth, StartAfreshAfterAResetInAnyPhase) {
  const Sample other(DType::f32, with_zeros(gradient_like(400, random()), 99, 3, true, random()));
  const Sample sample(DType::bf16, with_zeros(gradient_like(70, random()), 9, 3, true, random()));
  const Bytes other_frame = encode(other.view());
  const Bytes frame = encode(sample.view());
  const std::size_t step = GetParam() == 8 ? 1 : 61;
  for (std::size_t cycles = 1; cycles < 700; cycles += cycles < 200 ? step : 4 * step) {
    cores().interrupt_after(cycles);
    EXPECT_THROW(encode(other.view()), Interrupted);
    cores().interrupt_after(cycles);
    EXPECT_THROW(decode_frame(cores(), other_frame), Interrupted);
    EXPECT_TRUE(encode(sample.view()) == frame) << cycles;
    EXPECT_TRUE(decode_frame(cores(), frame) == sample.data()) << cycles;
  }
}

// The damaged chunk gets a valid checksum. Some damage yields another valid chunk.
TEST_P(AnyWidth, JudgeDamagedChunksAsTheLibraryDoes) {
  const int trials = GetParam() == 8 ? 600 : 60;
  int errors = 0;
  for (int i = 0; i < trials; ++i) {
    stall_at_random();
    const std::size_t n = (i % 16 == 0 ? 1024 : 1) + random()() % 100;
    const Words words = with_zeros(gradient_like(n, random()), i % 3 * 5, 3, true, random());
    const Bytes whole = encode(Sample(random_dtype(), words).view());
    frame::TensorBody body = body_of(whole);
    Bytes chunk(body.chunk(0).begin(), body.chunk(0).end());
    if (i % 5 == 1) {
      chunk.resize(1 + random()() % (chunk.size() + 2));
    } else if (i % 5 == 2) {
      body.index[0].block_choices[0] ^= 1U << random()() % 8;
    } else {
      chunk[random()() % (chunk.size() / 4 + 1)] ^= 1U << random()() % 8;
    }
    body.index[0].length = chunk.size();
    Bytes frame;
    lossless::wrap_chunks(body.header, body.index, chunk, CompressOptions(), false, frame);
    const auto expected = verdict([&] { return decompress(frame).data; });
    EXPECT_TRUE(verdict([&] { return decode_frame(cores(), frame); }) == expected) << i;
    errors += expected ? 0 : 1;
  }
  EXPECT_GT(errors, trials / 3);
}

/// The fields of a chunk of 56 elements, as a faulty host or link might hand them to the core.
struct RawChunk {
  std::size_t values = 48;
  Boundaries zeros{2, 4, 10, 11, 20, 21, 30, 31, 40, 43};
  std::uint8_t choice = 0;
  Bytes stream, escapes = Bytes(16, 40), plane = Bytes(48, 1);

  bool is_accepted_by(Cores& cores) const {
    Bytes elements(2 * 56);
    const ChunkToDecode chunk{
        .values = values,
        .zeros = zeros,
        .streams_of =
            [&](std::size_t) {
              return BlockStreams{.head = {.choice = choice}, .streams = {stream}};
            },
        .rest_of = [&](std::size_t,
                       std::size_t) { return BlockRest{.escapes = escapes, .planes = {plane}}; },
    };
    return cores.decode(chunk, elements);
  }
};

TEST_P(AnyWidth, ReportEveryFieldThatIsTooShortOrTooLongOrInvalid) {
  Bytes symbols(48, 9);
  std::fill_n(symbols.begin() + 5, 15, 15);
  symbols[46] = 15;
  symbols[47] = 2;  // The stream has 179 bits, so its last byte is padded.
  RawChunk valid;
  valid.stream = streams_of(0, symbols);
  valid.stream.erase(valid.stream.begin(), valid.stream.begin() + 2);
  const auto expect_error = [&](const auto& damage) {
    RawChunk chunk = valid;
    damage(chunk);
    stall_at_random();
    EXPECT_FALSE(chunk.is_accepted_by(cores()));
    EXPECT_TRUE(valid.is_accepted_by(cores()));
  };
  for (Bytes RawChunk::* field : {&RawChunk::stream, &RawChunk::escapes, &RawChunk::plane}) {
    for (std::size_t size = 0; size < (valid.*field).size() + 18; ++size)
      if (size != (valid.*field).size())
        expect_error([&](RawChunk& c) { (c.*field).resize(size); });
  }
  expect_error([](RawChunk& c) { c.stream.back() |= 0x80U; });
  for (const unsigned choice : {3U, 32U << 2U, 63U << 2U})
    expect_error([&](RawChunk& c) { c.choice = static_cast<std::uint8_t>(choice); });
  for (const std::size_t values : {0U, 47U, 49U, 65537U})
    expect_error([&](RawChunk& c) { c.values = values; });
  for (std::size_t i = 0; i < valid.zeros.size(); ++i) {
    expect_error([&](RawChunk& c) { c.zeros.resize(i); });
    expect_error([&](RawChunk& c) { c.zeros[i] = 56; });
    expect_error([&](RawChunk& c) {
      c.zeros.insert(c.zeros.begin() + static_cast<int>(i), 2, valid.zeros[i]);
    });
  }
}

INSTANTIATE_TEST_SUITE_P(Lanes, AnyWidth, ::testing::Values(1U, 2U, 4U, 8U));
INSTANTIATE_TEST_SUITE_P(Lanes, Widest, ::testing::Values(8U));

}  // namespace
}  // namespace gradwire::hardware::hhuff
