#include "exchange/exact/piece_coder.h"

#include <algorithm>

#include "base/fail.h"
#include "base/per_thread.h"
#include "delta/block_delta.h"
#include "delta/body.h"
#include "exchange/protocol/stats.h"
#include "lossless/fast/body_writer.h"
#include "lossless/tensor_decoder.h"
#include "lossless/tensor_encoder.h"

namespace gradwire::exchange {
namespace {

/// The first byte of a part. A body has its length, 32 bits, in front.
enum PartForm : std::uint8_t { kUnchangedPart = 0, kRawPart = 1, kCodedPart = 2, kBlockDeltas = 3 };
constexpr std::size_t kPartHead = 5;

/// Per thread and not per bucket, so that it stays in the cache and does not grow with the model.
struct Workspace {
  lossless::EncoderMemory encoder;
  lossless::FastMemory fast;
  lossless::Scratch scratch;
  delta::EncodeMemory delta;
  delta::DecodeMemory apply;
  Bytes body, difference;
};

Workspace& workspace() { return per_thread<Workspace>(); }

std::size_t put_part_head(std::size_t body_bytes, std::uint8_t* out) {
  out[0] = kCodedPart;
  store(out + 1, static_cast<std::uint32_t>(body_bytes));
  return kPartHead + body_bytes;
}

std::size_t put_coded_part(ByteSpan body, std::uint8_t* out) {
  std::copy_n(body.data(), body.size(), out + kPartHead);
  return put_part_head(body.size(), out);
}

std::size_t put_raw_part(ByteSpan values, std::uint8_t* out) {
  out[0] = kRawPart;
  std::copy_n(values.data(), values.size(), out + 1);
  return 1 + values.size();
}

struct ReadPart {
  std::uint8_t form;
  std::size_t at;
  ByteSpan bytes;
};

ReadPart read_part(ByteReader& in, std::size_t raw_bytes, bool has_reference) {
  const std::uint8_t form = in.u8("part");
  if (form > kBlockDeltas || ((form == kUnchangedPart || form == kBlockDeltas) && !has_reference))
    fail(ErrorKind::corrupt, "part at byte {}: form {} is not allowed", in.offset() - 1, form);
  std::size_t length = form == kRawPart ? raw_bytes : 0;
  if (form >= kCodedPart) length = in.u32("body length");
  return {form, in.offset(), in.bytes("part", length)};
}

void check_part(const Part& part, DType dtype, const frame::TensorHeader& header, std::size_t at) {
  if (header.dtype != dtype || !std::ranges::equal(header.dims, part.shape))
    fail(ErrorKind::corrupt, "body at byte {}: dtype or shape differs from the bucket's", at);
}

frame::TensorBody open_part(const Part& part, DType dtype, const ReadPart& read) {
  frame::TensorBody body =
      frame::read_tensor_body(read.bytes, 0, read.at, false, part.n * element_size(dtype));
  check_part(part, dtype, body.header, read.at);
  return body;
}

ByteSpan encode_block_deltas(ByteSpan values, ByteSpan reference) {
  Workspace& memory = workspace();
  memory.body.resize(2 * delta::kBlockBytes + delta::kBlockSlackBytes);
  std::uint8_t* const copy = memory.body.data();
  std::uint8_t* const coded = copy + delta::kBlockBytes;
  memory.difference.clear();
  ByteWriter out(memory.difference);
  for (std::size_t at = 0; at < values.size(); at += delta::kBlockBytes) {
    const ByteSpan block = values.subspan(at, std::min(delta::kBlockBytes, values.size() - at));
    std::copy_n(&reference[at], block.size(), copy);
    const std::size_t size = delta::encode_block(block, copy, coded);
    out.u16(static_cast<std::uint16_t>(size));
    out.bytes({coded, size});
  }
  return memory.difference;
}

void apply_block_deltas(const ReadPart& read, const std::uint8_t* reference,
                        std::span<std::uint8_t> out) {
  ByteReader in(read.bytes, read.at);
  for (std::size_t at = 0; at < out.size(); at += delta::kBlockBytes) {
    const std::span block = out.subspan(at, std::min(delta::kBlockBytes, out.size() - at));
    std::memmove(block.data(), reference + at, block.size());
    delta::apply_block(in.bytes("delta", in.u16("delta size")), block.data(), block);
  }
  in.expect_end("part");
}

}  // namespace

PieceCoder::PieceCoder(DType dtype, const ExchangeOptions& options)
    : dtype_(dtype), width_(element_size(dtype)), options_{options.compress} {
  options_.insert(options_.end(), options.groups.begin(), options.groups.end());
  for (CompressOptions& group : options_) group.checksum = false;  // the piece has one
}

std::size_t PieceCoder::encode(const Piece& piece, const std::uint8_t* elements,
                               const std::uint8_t* reference, std::uint8_t* out,
                               std::vector<GroupBytes>& groups) {
  std::size_t read = 0, written = 0;
  for (const Part& part : piece.parts) {
    const ByteSpan values(elements + read, static_cast<std::size_t>(part.n) * width_);
    const std::size_t size =
        reference == nullptr
            ? encode_whole(part, values, out + written)
            : encode_difference(part, values, {reference + read, values.size()}, out + written);
    groups[part.group].original += values.size();
    groups[part.group].payload += size;
    read += values.size();
    written += size;
  }
  return written;
}

lossless::PlanCache& PieceCoder::plan_of(const Part& part) {
  const std::scoped_lock lock(plans_mutex_);
  return plans_[{part.first, part.n}];
}

std::size_t PieceCoder::encode_whole(const Part& part, ByteSpan values, std::uint8_t* out) {
  const CompressOptions& options = options_[part.group];
  if (options.coder != Coder::stored) {
    const TensorView tensor{dtype_, part.shape, values};
    Workspace& memory = workspace();
    std::size_t size = 0;
    if (lossless::is_fast(options)) {
      size = put_part_head(lossless::encode_fast(tensor, memory.fast, out + kPartHead), out);
    } else {
      memory.body.clear();
      lossless::encode_cached(tensor, options, plan_of(part), memory.encoder, memory.body);
      size = put_coded_part(memory.body, out);
    }
    if (size <= values.size()) return size;
  }
  return put_raw_part(values, out);
}

std::size_t PieceCoder::encode_difference(const Part& part, ByteSpan values, ByteSpan reference,
                                          std::uint8_t* out) {
  if (std::ranges::equal(values, reference)) {
    out[0] = kUnchangedPart;
    return 1;
  }
  if (options_[part.group].level == 0 && width_ <= 2) {
    const ByteSpan deltas = encode_block_deltas(values, reference);
    // Whole weights hardly ever shrink to less than half.
    if (2 * (kPartHead + deltas.size()) > values.size()) {
      const std::size_t whole = encode_whole(part, values, out);
      if (whole < kPartHead + deltas.size()) return whole;
    }
    const std::size_t size = put_coded_part(deltas, out);
    out[0] = kBlockDeltas;
    return size;
  }
  const delta::Versions versions{.dtype = dtype_,
                                 .dims = part.shape,
                                 .reference = reference,
                                 .result = values,
                                 .hashes = false};
  Bytes& body = workspace().difference;
  body.clear();
  delta::write_body(versions, 1, frame::BodyEnd::none, 0, workspace().delta, body);
  if (body.size() >= values.size() || delta::may_be_less_exactly(versions, body.size())) {
    const std::size_t whole = encode_whole(part, values, out);
    if (whole < kPartHead + body.size()) return whole;
  }
  return put_coded_part(body, out);
}

std::size_t PieceCoder::bound(const Piece& piece) const noexcept {
  std::size_t bytes = 0;
  for (const Part& part : piece.parts) bytes += kPartHead + lossless::encoded_bound(dtype_, part.n);
  return bytes;
}

std::size_t PieceCoder::room(const Piece& piece) const noexcept {
  return bound(piece) + lossless::kFastSlack;
}

void PieceCoder::decode(const Piece& piece, ByteSpan payload, const std::uint8_t* reference,
                        std::uint8_t* elements) const {
  ByteReader in(payload);
  std::size_t done = 0;
  for (const Part& part : piece.parts) {
    const std::span out(elements + done, static_cast<std::size_t>(part.n) * width_);
    const ReadPart read = read_part(in, out.size(), reference != nullptr);
    if (read.form == kBlockDeltas) {
      apply_block_deltas(read, reference + done, out);
    } else if (read.form != kCodedPart) {
      std::copy_n(read.form == kRawPart ? read.bytes.data() : reference + done, out.size(),
                  out.data());
    } else if (reference != nullptr &&
               frame::pipeline_of(read.bytes) == frame::Pipeline::reference) {
      const delta::Body body = delta::read_body(read.bytes, {.origin = read.at}, out.size(), false);
      check_part(part, dtype_, body.header, read.at);
      std::copy_n(reference + done, out.size(), out.data());
      delta::apply_body(body, out, false, 1, workspace().apply);
    } else {
      const frame::TensorBody body = open_part(part, dtype_, read);
      lossless::TensorDecoder(body, false).decode_all(out, workspace().scratch);
    }
    done += out.size();
  }
  in.expect_end("piece");
}

void PieceCoder::decode_blocks(const Piece& piece, ByteSpan payload, const Sink& sink) const {
  ByteReader in(payload);
  std::uint64_t done = 0;
  for (const Part& part : piece.parts) {
    const ReadPart read = read_part(in, static_cast<std::size_t>(part.n) * width_, false);
    if (read.form == kRawPart) {
      sink(done, read.bytes);
    } else {
      const frame::TensorBody body = open_part(part, dtype_, read);
      lossless::TensorDecoder(body, false)
          .decode_blocks(workspace().scratch,
                         [&](std::uint64_t first, ByteSpan values) { sink(done + first, values); });
    }
    done += part.n;
  }
  in.expect_end("piece");
}

}  // namespace gradwire::exchange
