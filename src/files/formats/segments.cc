#include "files/formats/segments.h"

#include <map>

namespace gradwire::files {

void read_segments(const FrameFile& frame, const LayoutFile& file,
                   const std::function<void(ByteSpan)>& write) {
  std::map<std::size_t, Bytes> open;
  std::uint64_t open_bytes = 0;
  Bytes spare;
  for (const auto& [index, bytes, offset] : file.segments) {
    if (bytes == 0) continue;
    Bytes& data = open[index];
    if (data.empty()) {
      const TensorInfo& info = frame.info(index);
      // Beyond one tensor and one block, these are views that share a storage.
      if (open.size() > 2) frame.check_interleaved(open_bytes + info.original_bytes);
      if (info.original_bytes > kBlockBytes) data.swap(spare);
      frame.read(index, data);
      to_file_bytes(frame.layout().entries[index], info.dtype, info.shape, data);
      open_bytes += data.size();
    }
    write(ByteSpan(data).subspan(offset, bytes));
    if (offset + bytes < data.size()) continue;
    open_bytes -= data.size();
    if (data.capacity() > spare.capacity()) data.swap(spare);
    open.erase(index);
  }
}

}  // namespace gradwire::files
