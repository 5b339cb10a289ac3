#include "api/archive_sections.h"

#include "base/fail.h"
#include "stages/entropy/integer_array.h"

namespace gradwire::api {

Bytes write_source(SourceKind kind, const Bytes& header, const std::vector<SourceTensor>& tensors,
                   std::size_t attachments) {
  if (attachments > 0 && kind != SourceKind::files)
    fail(ErrorKind::invalid_argument, "finish: attachments require a source of kind files");
  Bytes section;
  if (kind == SourceKind::none) return section;
  std::optional<DerivedHeader> derived;
  if (kind == SourceKind::safetensors) derived = derive_safetensors(header, tensors);
  const Bytes& text = derived ? derived->prefix : header;
  ByteWriter out(section);
  out.u8(static_cast<std::uint8_t>(kind));
  out.u8(derived ? 1 : 0);
  out.varint(text.size());
  entropy::write_bytes(text, out);
  if (derived) out.varint(derived->spaces);
  if (kind == SourceKind::files) out.varint(attachments);
  return section;
}

Bytes write_directory(const std::vector<frame::ArchiveEntry>& entries) {
  const Bytes listing = frame::directory_bytes(entries);
  Bytes directory;
  ByteWriter out(directory);
  out.varint(entries.size());
  out.varint(listing.size());
  entropy::write_bytes(listing, out);
  return directory;
}

}  // namespace gradwire::api
