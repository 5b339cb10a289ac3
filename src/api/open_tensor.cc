#include "api/open_tensor.h"

#include <algorithm>

#include "base/fail.h"
#include "base/huge_pages.h"
#include "base/threads/parallel.h"
#include "lossless/tensor_decoder.h"

namespace gradwire::api {
namespace {

using Body = std::variant<frame::TensorBody, lossy::Body, delta::Body>;
using frame::Pipeline;

constexpr std::uint64_t kLineBytes =
    8;  ///< that the side information of a row or column takes in memory
constexpr std::uint64_t kFewLines = 65536;  ///< allowed whatever the budget

Body read(ByteSpan bytes, const BodyContext& context, std::uint64_t max_output, bool verify) {
  const ByteSpan body = bytes.subspan(context.prelude);
  const Pipeline pipeline =
      context.lossy || context.delta ? frame::pipeline_of(body) : Pipeline::planes;
  const frame::BodyPlace place{context.prelude, context.origin,
                               frame::body_end(context.prelude == 0, context.checksums), verify};
  if (context.lossy && pipeline == Pipeline::lossy)
    return lossy::read_body(bytes, place, max_output);
  if (context.delta && frame::is_reference_body(pipeline))
    return delta::read_body(bytes, place, max_output);
  try {
    return frame::read_tensor_body(bytes, context.prelude, context.origin, context.checksums,
                                   max_output);
  } catch (const Error&) {
    frame::refuse_own_body(frame::pipeline_of(body));  // the more telling reason, if it applies
    throw;
  }
}

[[noreturn]] void refuse_without_reference() {
  fail(ErrorKind::invalid_argument,
       "tensor: this is a delta; pass the version that it was made from as the reference");
}

// --- exact bodies --------------------------------------------------------------------

void decode_chunks(const lossless::TensorDecoder& decoder, std::span<std::uint8_t> out, int threads,
                   std::vector<lossless::Scratch>& scratch) {
  const frame::TensorHeader& header = decoder.body().header;
  const auto workers = static_cast<std::size_t>(std::max(threads, 1));
  if (scratch.size() < workers) scratch.resize(workers);
  const std::size_t width = header.element_bytes();
  parallel_for(decoder.body().index.size(), threads, [&](std::size_t c, std::size_t worker) {
    decoder.decode_chunk(
        c, out.subspan(c * header.chunk_elements * width, header.chunk_size(c) * width),
        scratch[worker]);
  });
}

void add_chunks(const lossless::TensorDecoder& decoder, const Accumulation& rule,
                std::span<std::uint8_t> sums, int threads, DecodeScratch& scratch) {
  const frame::TensorHeader& header = decoder.body().header;
  const std::size_t width = header.element_bytes(), sum_width = element_size(rule.dtype);
  parallel_for(decoder.body().index.size(), threads, [&](std::size_t c, std::size_t worker) {
    Bytes& elements = scratch.chunks[worker];
    elements.resize(header.chunk_size(c) * width);
    const std::span<std::uint8_t> part =
        sums.subspan(c * header.chunk_elements * sum_width, header.chunk_size(c) * sum_width);
    decoder.decode_chunk(c, elements, scratch.workers[worker], part);
    accumulate(header.dtype, elements, rule, part);
  });
}

std::vector<std::uint8_t> exact_range(const frame::TensorBody& body, bool verify,
                                      std::uint64_t first, std::uint64_t last) {
  const lossless::TensorDecoder decoder(body, verify);
  const frame::TensorHeader& header = body.header;
  const std::size_t width = header.element_bytes();
  std::vector<std::uint8_t> out(static_cast<std::size_t>(last - first) * width);
  std::vector<std::uint8_t> chunk;
  lossless::Scratch scratch;
  for (std::uint64_t at = first; at < last;) {
    const std::uint64_t c = at / header.chunk_elements;
    const std::uint64_t begin = c * header.chunk_elements;
    const std::uint64_t end = begin + header.chunk_size(c);
    const auto n = static_cast<std::size_t>(std::min(end, last) - at);
    chunk.resize(static_cast<std::size_t>(end - begin) * width);
    decoder.decode_chunk(c, chunk, scratch);
    std::memcpy(out.data() + static_cast<std::size_t>(at - first) * width,
                chunk.data() + static_cast<std::size_t>(at - begin) * width, n * width);
    at += n;
  }
  return out;
}

// --- lossy bodies --------------------------------------------------------------------

std::vector<std::uint8_t> lossy_range(const lossy::Body& body, std::uint64_t first,
                                      std::uint64_t last, std::uint64_t budget) {
  const std::uint64_t bytes = body.header.bytes();
  if (bytes > budget) {
    fail(ErrorKind::limit,
         "range {}:{} of a lossy tensor, which is decoded whole: its {} bytes are more than the "
         "limit of {}; raise max_output to allow it",
         first, last, bytes, budget);
  }
  DecodeScratch scratch;
  lossy::decode_body(body, scratch.lossy, scratch.selected);
  std::vector<std::uint8_t> whole(static_cast<std::size_t>(bytes));
  lossy::place_values(scratch.selected, body.header.dtype, whole);
  const auto width = static_cast<std::ptrdiff_t>(body.header.element_bytes());
  return {whole.begin() + static_cast<std::ptrdiff_t>(first) * width,
          whole.begin() + static_cast<std::ptrdiff_t>(last) * width};
}

void check_range(const frame::TensorHeader& header, std::uint64_t first, std::uint64_t last,
                 std::uint64_t budget) {
  if (first > last || last > header.elements) {
    fail(ErrorKind::invalid_argument, "range {}:{} is not within the tensor's {} elements", first,
         last, header.elements);
  }
  if (last - first > budget / header.element_bytes()) {
    fail(ErrorKind::limit,
         "range {}:{} has more bytes than the limit of {}; raise max_output to allow it", first,
         last, budget);
  }
}

}  // namespace

OpenTensor::OpenTensor(ByteSpan bytes, const BodyContext& context, std::uint64_t max_output,
                       bool verify)
    : body_(read(bytes, context, max_output, verify)), verify_(verify) {}

const frame::TensorHeader& OpenTensor::header() const noexcept {
  return std::visit([](const auto& body) -> const frame::TensorHeader& { return body.header; },
                    body_);
}

void OpenTensor::check_reference(ByteSpan elements) const {
  if (const auto* const body = std::get_if<delta::Body>(&body_))
    delta::check_reference(*body, elements);
}

void OpenTensor::apply(std::span<std::uint8_t> elements, int threads,
                       DecodeScratch& scratch) const {
  const auto* const body = std::get_if<delta::Body>(&body_);
  if (body == nullptr) return decode(elements, threads, scratch);
  delta::check_reference(*body, elements);
  delta::apply_body(*body, elements, verify_, threads, scratch.delta);
}

void OpenTensor::restore_from(ByteSpan reference, Tensor& tensor, int threads,
                              DecodeScratch& scratch) const {
  const auto* const body = std::get_if<delta::Body>(&body_);
  if (body == nullptr) return restore(tensor, threads, scratch);
  delta::check_reference(*body, reference);
  tensor.dtype = header().dtype;
  tensor.shape = header().dims;
  tensor.data.assign(reference.begin(), reference.end());
  delta::apply_body(*body, tensor.data, verify_, threads, scratch.delta);
}

void OpenTensor::decode(std::span<std::uint8_t> out, int threads, DecodeScratch& scratch) const {
  if (is_delta()) refuse_without_reference();
  if (out.size() != header().bytes()) {
    fail(ErrorKind::invalid_argument, "decompress: the output has {} bytes, but the tensor has {}",
         out.size(), header().bytes());
  }
  if (const auto* const lossy = std::get_if<lossy::Body>(&body_)) {
    lossy::decode_body(*lossy, scratch.lossy, scratch.selected);
    return lossy::place_values(scratch.selected, header().dtype, out);
  }
  const lossless::TensorDecoder decoder(std::get<frame::TensorBody>(body_), verify_);
  decode_chunks(decoder, out, threads, scratch.workers);
}

void OpenTensor::add_to(std::span<std::uint8_t> sums, const Accumulation& rule, int threads,
                        DecodeScratch& scratch) const {
  if (is_delta()) refuse_without_reference();
  check_accumulator(header().dtype, header().elements, rule, sums.size());
  const auto workers = static_cast<std::size_t>(std::max(threads, 1));
  if (scratch.workers.size() < workers) scratch.workers.resize(workers);
  if (scratch.chunks.size() < workers) scratch.chunks.resize(workers);
  if (const auto* const lossy = std::get_if<lossy::Body>(&body_)) {
    lossy::decode_body(*lossy, scratch.lossy, scratch.selected);
    Bytes& elements = scratch.chunks[0];
    elements.resize(static_cast<std::size_t>(header().bytes()));
    lossy::place_values(scratch.selected, header().dtype, elements);
    return accumulate(header().dtype, elements, rule, sums);
  }
  const lossless::TensorDecoder decoder(std::get<frame::TensorBody>(body_), verify_);
  add_chunks(decoder, rule, sums, threads, scratch);
}

template <typename Vector>
void OpenTensor::restore_elements(Vector& elements, int threads, DecodeScratch& scratch) const {
  if (is_delta()) refuse_without_reference();
  const auto size = static_cast<std::size_t>(header().bytes());
  if (const auto* const lossy = std::get_if<lossy::Body>(&body_)) {
    lossy::decode_body(*lossy, scratch.lossy, scratch.selected);
    elements.resize(size);
    lossy::place_values(scratch.selected, header().dtype, elements);
  } else {
    const lossless::TensorDecoder decoder(std::get<frame::TensorBody>(body_), verify_);
    elements.reserve(size);
    advise_huge_pages(elements.data(), size);
    elements.resize(size);
    decode_chunks(decoder, elements, threads, scratch.workers);
  }
}

void OpenTensor::restore(Tensor& tensor, int threads, DecodeScratch& scratch) const {
  restore_elements(tensor.data, threads, scratch);
  tensor.dtype = header().dtype;
  tensor.shape = header().dims;
}

void OpenTensor::restore(Buffer& elements, int threads, DecodeScratch& scratch) const {
  restore_elements(elements, threads, scratch);
}

std::vector<std::uint8_t> OpenTensor::range(std::uint64_t first, std::uint64_t last,
                                            std::uint64_t budget) const {
  if (is_delta()) refuse_without_reference();
  if (const auto* const lossy = std::get_if<lossy::Body>(&body_)) {
    check_range(header(), first, last, budget);
    return lossy_range(*lossy, first, last, budget);
  }
  const auto& exact = std::get<frame::TensorBody>(body_);
  check_view(exact, budget);
  check_range(header(), first, last, budget);
  return exact_range(exact, verify_, first, last);
}

TensorInfo OpenTensor::describe(std::uint64_t compressed_bytes, std::uint64_t budget) const {
  TensorInfo info;
  if (const auto* const lossy = std::get_if<lossy::Body>(&body_)) {
    info = api::describe(*lossy);
  } else if (const auto* const delta = std::get_if<delta::Body>(&body_)) {
    info = api::describe(*delta);
  } else {
    const auto& exact = std::get<frame::TensorBody>(body_);
    check_view(exact, budget);
    info = api::describe(exact);
  }
  info.dtype = header().dtype;
  info.shape = header().dims;
  info.elements = header().elements;
  info.original_bytes = header().bytes();
  info.compressed_bytes = compressed_bytes;
  return info;
}

void check_view(const frame::TensorBody& body, std::uint64_t budget) {
  const frame::TensorHeader& header = body.header;
  const bool lines_needed = body[frame::Section::dead].present ||
                            body[frame::Section::scales].present ||
                            body[frame::Section::signs].present;
  if (header.elements == 0 || header.pipeline != frame::Pipeline::scaled || !lines_needed) return;
  const std::uint64_t lines = header.rows() + header.scaled.columns;
  if (lines > budget / kLineBytes + kFewLines) {
    fail(ErrorKind::limit,
         "columns: a view of {} x {} needs more memory than the limit of {} bytes", header.rows(),
         header.scaled.columns, budget);
  }
}

}  // namespace gradwire::api
