#include "nccl/history/control_socket.h"

#include "base/hash.h"

namespace gradwire::nccl::history {
namespace {

constexpr std::size_t kNoticeFieldBytes = 16;

}  // namespace

void ControlSocket::send(const Notice& notice) {
  if (!is_open()) return;
  ByteWriter out(unsent_);
  out.u32(static_cast<std::uint32_t>(notice.kind));
  out.u32(notice.segment);
  out.u64(notice.messages);
  out.u64(hash64(ByteSpan(unsent_).last(kNoticeFieldBytes)));
  flush();
}

// A failed write needs no handling, because the next read fails too.
void ControlSocket::flush() {
  if (unsent_.empty()) return;
  const auto written = static_cast<std::ptrdiff_t>(socket_.write(unsent_).bytes);
  unsent_.erase(unsent_.begin(), unsent_.begin() + written);
}

std::optional<Notice> ControlSocket::receive() {
  if (!is_open()) return std::nullopt;
  flush();
  const transport::IoResult result = socket_.read(std::span(incoming_).subspan(received_));
  if (result.error != 0) socket_ = {};
  received_ += result.bytes;
  if (received_ < incoming_.size()) return std::nullopt;
  received_ = 0;
  ByteReader in(incoming_);
  const Notice notice{
      .kind = static_cast<Notice::Kind>(in.u32("kind")),
      .segment = in.u32("segment"),
      .messages = in.u64("messages"),
  };
  if (in.u64("hash") == hash64(ByteSpan(incoming_).first(kNoticeFieldBytes))) return notice;
  socket_ = {};
  return std::nullopt;
}

}  // namespace gradwire::nccl::history
