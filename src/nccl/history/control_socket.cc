#include "nccl/history/control_socket.h"

#include "base/hash.h"
#include "transport/wire.h"

namespace gradwire::nccl::history {
namespace {

constexpr std::size_t kNoticeFieldBytes = 16;

}  // namespace

void ControlSocket::send(const Notice& notice, ByteSpan body) {
  if (!is_open()) return;
  ByteWriter out(unsent_);
  out.u32(static_cast<std::uint32_t>(notice.kind));
  out.u32(notice.number);
  out.u64(notice.value);
  out.u64(hash64(ByteSpan(unsent_).last(kNoticeFieldBytes)));
  out.bytes(body);
}

// A failed write needs no handling, because the next read fails too.
bool ControlSocket::flush() {
  if (unsent_.empty()) return true;
  const auto written = static_cast<std::ptrdiff_t>(socket_.write(unsent_).bytes);
  unsent_.erase(unsent_.begin(), unsent_.begin() + written);
  return unsent_.empty();
}

bool ControlSocket::fill(std::span<std::uint8_t> out) {
  if (out.empty()) return true;
  const transport::IoResult result = socket_.read(out.subspan(received_));
  received_ += result.bytes;
  if (received_ == out.size()) {
    received_ = 0;
    return true;
  }
  if (result.error != 0) close();
  return false;
}

std::optional<Notice> ControlSocket::receive() {
  if (!incoming_) {
    if (!is_open() || !fill(header_)) return std::nullopt;
    ByteReader in(header_);
    const Notice notice{
        .kind = static_cast<Notice::Kind>(in.u32("kind")),
        .number = in.u32("number"),
        .value = in.u64("value"),
    };
    const std::size_t body_bytes = notice.kind == Notice::Kind::resend ? notice.number : 0;
    if (in.u64("hash") != hash64(ByteSpan(header_).first(kNoticeFieldBytes)) ||
        body_bytes > transport::kMaxPieceBytes) {
      close();
      return std::nullopt;
    }
    incoming_ = notice;
    body_.resize(body_bytes);
  }
  return fill(body_) ? std::exchange(incoming_, std::nullopt) : std::nullopt;
}

}  // namespace gradwire::nccl::history
