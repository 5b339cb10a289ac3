// gradwire bench --compare: the tables of the lossless papers, for the tensors of files.
#include <algorithm>
#include <array>
#include <functional>
#include <map>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "api/gennorm_study.h"
#include "commands/baselines.h"
#include "commands/commands.h"
#include "files/versions/stored_file.h"
#include "formats/signatures.h"
#include "formats/unread.h"
#include "gradwire/methods.h"
#include "io/checkpoints.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/progress.h"

namespace gradwire::cli {
namespace {

using OrderedJson = nlohmann::ordered_json;
using TensorVisitor = std::function<void(const std::string& name, const TensorView&)>;

constexpr std::array kComparedSpecs = {"dhuff", "hhuff", "lossless"};

/// Decodes a .gw file, and takes any other apart. Headers, attachments and the structure of
/// nested state are left out.
void visit_tensors(const InputFile& file, ByteSpan bytes, const RawLayout& raw,
                   const DecompressOptions& options, const TensorVisitor& visit) {
  Bytes data;
  if (!looks_like_frame(bytes)) {
    const Source source = read_source(file, bytes, raw, Inflate::always);
    warn_of_unread(source, file.path);
    Progress progress(shown_input(file.path), bytes.size());
    for (const SourceTensor& tensor : source.tensors) {
      if (tensor.name != kStructureTensor) visit(tensor.name, tensor.view(data));
      release_pages(tensor.data);
      progress.advance(tensor.bytes());
    }
    return;
  }
  for (const ByteSpan part : split_frames(bytes)) {
    const FrameFile frame(part, options);
    if (frame.is_lossy())
      report(shown_input(file.path), "warning: it is lossy, so these are not the original values");
    Progress progress(shown_input(file.path), frame.data_bytes());
    for (std::size_t i = 0; i < frame.tensor_count(); ++i) {
      frame.read(i, data);
      const TensorInfo& info = frame.info(i);
      if (info.name != kStructureTensor)
        visit(info.name, {.dtype = info.dtype, .shape = info.shape, .data = data});
      progress.advance(data.size());
    }
  }
}

/// The sums over a file's tensors of one dtype.
struct CodecSizes {
  Baselines baselines;
  std::uint64_t tensors = 0, bytes = 0;
  double zero_bytes = 0;
  std::map<std::string, std::uint64_t> frame_bytes;  ///< by spec

  explicit CodecSizes(DType dtype) : baselines(dtype) {}

  void add(const std::string& name, const TensorView& tensor, int threads) {
    ++tensors;
    bytes += tensor.data.size();
    zero_bytes += zero_share(tensor) * static_cast<double>(tensor.data.size());
    baselines.add(tensor.data);
    Bytes restored(tensor.data.size());
    for (const char* const spec : kComparedSpecs) {
      const Bytes frame = compress(tensor, parse_method(spec, {.threads = threads}));
      decompress_into(frame, restored, {.max_output = restored.size(), .threads = threads});
      if (!std::ranges::equal(restored, tensor.data))
        fail(ErrorKind::corrupt, fmt::format("tensor {} did not come back", in_quotes(name)));
      frame_bytes[spec] += frame.size();
    }
  }

  OrderedJson finish(DType dtype) {
    const auto share = [&](auto part) {
      return static_cast<double>(part) / static_cast<double>(bytes);
    };
    const auto [zstd, zstd_planes, ndzip] = baselines.finish();
    OrderedJson sizes;
    for (const auto& [spec, size] : frame_bytes) sizes[spec] = share(size);
    sizes["zstd"] = share(zstd);
    sizes["zstd_planes"] = share(zstd_planes);
    sizes["ndzip_calculated"] = ndzip ? OrderedJson(share(*ndzip)) : OrderedJson();
    return {
        {"dtype", dtype_name(dtype)},      {"tensors", tensors},      {"original_bytes", bytes},
        {"zero_share", share(zero_bytes)}, {"size_fractions", sizes},
    };
  }
};

void add_study(const GennormStudy& study, OrderedJson& json) {
  json["gennorm"] = OrderedJson::array();
  json["tail_shares"] = nullptr;
  const auto& [nonzero, observed, gennorm, normal] = study.tails;
  if (nonzero == 0) return;
  json["tail_shares"] = {
      {"observed", observed / nonzero},
      {"gennorm", gennorm / nonzero},
      {"normal", normal / nonzero},
  };
  for (const GennormStudy::Codes& codes : study.codes) {
    const OrderedJson bits = {
        {"entropy", codes.entropy_bits / codes.values},
        {"counted", codes.counted_bits / codes.values},
        {"gennorm", codes.gennorm_bits / codes.values},
        {"normal", codes.normal_bits / codes.values},
    };
    json["gennorm"].push_back({
        {"dtype", dtype_name(codes.dtype)},
        {"beta", codes.median_beta()},
        {"bits_per_value", bits},
    });
  }
}

OrderedJson compare_file(const InputFile& file, const InputBytes& input, const RawLayout& raw,
                         const DecompressOptions& options) {
  std::map<DType, CodecSizes> by_dtype;
  GennormStudy study;
  std::vector<std::string> not_finite;
  visit_tensors(file, input.bytes(), raw, options, [&](const auto& name, const auto& tensor) {
    if (tensor.data.empty()) return;
    by_dtype.try_emplace(tensor.dtype, tensor.dtype)
        .first->second.add(name, tensor, options.threads);
    if (!study.add(tensor)) not_finite.push_back(name);
  });
  input.check_unchanged();
  if (by_dtype.empty() && file.is_named)
    fail(ErrorKind::invalid_argument, "no tensors with values found" + dtype_advice(input.bytes()));
  if (!not_finite.empty()) {
    report(shown_input(file.path),
           fmt::format("warning: GenNorm's figures leave out {} of its tensors, starting with {}, "
                       "for values that are NaN or infinite in f32",
                       not_finite.size(), in_quotes(not_finite.front())));
  }
  OrderedJson json = {{"file", shown_input(file.path)}, {"codecs", OrderedJson::array()}};
  for (auto& [dtype, sizes] : by_dtype) json["codecs"].push_back(sizes.finish(dtype));
  add_study(study, json);
  return json;
}

/// Appends a cell for each of the figures, and a dash for a null.
std::vector<std::string> with_figures(std::vector<std::string> row, const OrderedJson& figures,
                                      int digits) {
  for (const OrderedJson& figure : figures)
    row.push_back(figure.is_null() ? "-" : fmt::format("{:.{}f}", figure.get<double>(), digits));
  return row;
}

std::string comparison_text(const OrderedJson& files) {
  TextTable codecs("llrrrrrrrrr");
  codecs.add({
      "file",
      "dtype",
      "tensors",
      "bytes",
      "zeros",
      "dhuff",
      "hhuff",
      "default",
      "zstd",
      "zstd planes",
      "ndzip*",
  });
  TextTable codes("llrrrrr");
  codes.add({"file", "dtype", "beta", "entropy", "counted", "GenNorm", "normal"});
  TextTable tails("lrrr");
  tails.add({"file", "observed", "GenNorm", "normal"});
  bool has_fit = false;
  for (const OrderedJson& file : files) {
    const std::string name = printable(file["file"].get<std::string>());
    for (const OrderedJson& row : file["codecs"]) {
      codecs.add(with_figures(
          {
              name,
              row["dtype"].get<std::string>(),
              row["tensors"].dump(),
              with_separators(row["original_bytes"].get<std::uint64_t>()),
              fraction_text(row["zero_share"].get<double>(), 1),
          },
          row["size_fractions"], 4));
    }
    for (const OrderedJson& row : file["gennorm"]) {
      codes.add(with_figures(
          {name, row["dtype"].get<std::string>(), fmt::format("{:.2f}", row["beta"].get<double>())},
          row["bits_per_value"], 3));
      has_fit = true;
    }
    if (!file["gennorm"].empty()) tails.add(with_figures({name}, file["tail_shares"], 5));
  }
  const std::string sizes = fmt::format(
      "Compressed over original size of the values, with zstd at level 1:\n{}"
      "* Calculated from ndzip's format, and only for f32.\n\n",
      codecs.text());
  if (!has_fit) return sizes + "GenNorm has no finite, nonzero floats to fit.\n";
  return sizes + fmt::format(
                     "GenNorm's median shape, and bits per fp8 value under three Huffman codes:\n"
                     "{}\nShare of the nonzero values above four times their tensor's RMS:\n{}",
                     codes.text(), tails.text());
}

}  // namespace

int run_bench_compare(const BenchFlags& flags) {
  const InputSet inputs = find_inputs(flags.files, Select::tensor_files_and_archives);
  const RawLayout raw = raw_layout(flags.raw, inputs);
  const DecompressOptions options =
      decompress_options({.threads = flags.codec.threads, .max_output = flags.max_output});
  OrderedJson files = OrderedJson::array();
  const int code = for_each_archive(inputs, [&](const InputFile& file, const InputBytes& input) {
    files.push_back(compare_file(file, input, raw, options));
  });
  if (files.empty()) return code;
  if (flags.as_json) {
    const OrderedJson json = {{"version", GRADWIRE_VERSION}, {"files", files}};
    print(printable_json(json.dump(1, ' ', false, OrderedJson::error_handler_t::replace)) + "\n");
  } else {
    print(comparison_text(files));
  }
  return code;
}

}  // namespace gradwire::cli
