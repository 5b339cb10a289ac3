#include "frames.h"

#include "api/archive_sections.h"
#include "chunks.h"
#include "gradwire/methods.h"
#include "lossless/hybrid_huffman/block.h"
#include "lossless/hybrid_huffman/planner.h"
#include "lossless/tensor_decoder.h"
#include "lossless/tensor_encoder.h"

namespace gradwire::hardware::hhuff {
namespace {

class CoreDecoder final : public lossless::ChunkDecoder {
 public:
  CoreDecoder(Cores& cores, const frame::TensorBody& body) : ChunkDecoder(body), cores_(&cores) {}

  void decode(std::uint64_t c, std::span<std::uint8_t> out,
              lossless::Scratch& /*scratch*/) const override {
    decode_chunk(*cores_, body(), c, out);
  }

 private:
  Cores* cores_;
};

Bytes decode_tensor(Cores& cores, const frame::TensorBody& body) {
  Bytes elements(body.header.bytes());
  lossless::Scratch scratch;
  lossless::TensorDecoder(body, true, std::make_unique<CoreDecoder>(cores, body))
      .decode_all(elements, scratch);
  return elements;
}

bool has_only_fixed_tables(const frame::TensorBody& body) {
  using lossless::hybrid_huffman::BlockChoice;
  for (std::size_t c = 0; c < body.index.size(); ++c) {
    for (std::size_t b = 0; b < body.index[c].blocks; ++b)
      if (!BlockChoice::from_byte(body.index[c].block_choices[b], c).fixed_table) return false;
  }
  return true;
}

Bytes decode_entry(Cores& cores, ByteSpan archive, const ArchiveReader& reader, std::size_t i) {
  const ByteSpan bytes = reader.body(i);
  if (frame::pipeline_of(bytes) == frame::Pipeline::hybrid_huffman) {
    const frame::TensorBody body = frame::read_tensor_body(
        bytes, 0, static_cast<std::size_t>(bytes.data() - archive.data()),
        frame::read_prelude(archive).checksums(), default_max_output(archive.size()));
    if (suits_cores(body.header.dtype) && has_only_fixed_tables(body))
      return decode_tensor(cores, body);
  }
  return reader.tensor(i).data;
}

}  // namespace

void encode_tensor(Cores& cores, const TensorView& tensor, bool in_archive, Bytes& out) {
  const frame::TensorHeader header = lossless::hybrid_plan(tensor, {}).header;
  const std::size_t width = header.element_bytes();
  std::vector<frame::ChunkEntry> index;
  Bytes chunks;
  for (std::uint64_t c = 0; c < header.chunk_count(); ++c) {
    const std::size_t n = header.chunk_size(c);
    const ByteSpan elements = tensor.data.subspan(c * header.chunk_elements * width, n * width);
    const EncodedFields fields = cores.encode(tensor.dtype, elements, c == 0);
    index.push_back(join_chunk(fields, tensor.dtype, n, chunks));
  }
  lossless::wrap_chunks(header, std::move(index), chunks, CompressOptions(), in_archive, out);
}

Bytes decode_frame(Cores& cores, ByteSpan frame) {
  const frame::Prelude prelude = frame::read_prelude(frame);
  const frame::TensorBody body = frame::read_tensor_body(
      frame, prelude.header_bytes, 0, prelude.checksums(), default_max_output(frame.size()));
  if (body.header.pipeline != frame::Pipeline::hybrid_huffman || !suits_cores(body.header.dtype))
    fail(ErrorKind::unsupported, "the cores read only frames of bf16 or f32 with the method hhuff");
  return decode_tensor(cores, body);
}

Bytes compress_file(Cores& cores, const TensorFile& file) {
  Bytes archive;
  std::vector<frame::ArchiveEntry> entries;
  std::vector<api::SourceTensor> listed;
  lossless::EncoderMemory memory;
  for (const TensorView& tensor : file.tensors()) {
    const std::size_t start = archive.size();
    if (suits_cores(tensor.dtype) && !tensor.data.empty()) {
      encode_tensor(cores, tensor, true, archive);
    } else {
      lossless::encode_tensor(tensor, parse_method("hhuff"), true, memory, archive);
    }
    const safetensors::Entry& entry = file.header().entries[entries.size()];
    entries.push_back({.name = entry.name, .length = archive.size() - start});
    listed.push_back(
        {.name = entry.name, .dtype = tensor.dtype, .shape = entry.shape, .bytes = entry.bytes});
  }
  frame::write_archive(api::write_source(SourceKind::safetensors, file.header().bytes, listed, 0),
                       api::write_directory(entries), frame::kChecksums, 0, archive);
  const ArchiveReader readable(archive);  // It throws for a name that the format does not allow.
  return archive;
}

Bytes decompress_file(Cores& cores, ByteSpan archive) {
  const ArchiveReader reader(archive);
  if (reader.source_kind() != SourceKind::safetensors) {
    fail(ErrorKind::unsupported,
         "the archive was not made from one safetensors file; use gradwire decompress");
  }
  Bytes file = reader.source_header();
  for (std::size_t i = 0; i < reader.size(); ++i)
    ByteWriter(file).bytes(decode_entry(cores, archive, reader, i));
  return file;
}

}  // namespace gradwire::hardware::hhuff
