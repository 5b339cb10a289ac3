#include "transport/connection/control_socket.h"

#include "base/hash.h"

namespace gradwire::transport {
namespace {

constexpr std::size_t kReplyFieldBytes = 16;

}  // namespace

void ControlSocket::send(const Reply& reply) {
  if (!is_open()) return;
  ByteWriter out(unsent_);
  out.u32(static_cast<std::uint32_t>(reply.kind));
  out.u32(reply.number);
  out.u64(reply.value);
  out.u64(hash64(ByteSpan(unsent_).last(kReplyFieldBytes)));
}

void ControlSocket::flush() {
  if (unsent_.empty()) return;
  const IoResult result = socket_.write(unsent_);
  unsent_.erase(unsent_.begin(), unsent_.begin() + static_cast<std::ptrdiff_t>(result.bytes));
  if (result.error != 0) *this = {};
}

std::optional<Reply> ControlSocket::receive() {
  if (!is_open()) return std::nullopt;
  const IoResult result = socket_.read(std::span(incoming_).subspan(received_));
  received_ += result.bytes;
  if (result.error != 0) *this = {};
  if (received_ < incoming_.size()) return std::nullopt;
  received_ = 0;
  ByteReader in(incoming_);
  const Reply reply{
      .kind = static_cast<Reply::Kind>(in.u32("kind")),
      .number = in.u32("number"),
      .value = in.u64("value"),
  };
  if (in.u64("hash") == hash64(ByteSpan(incoming_).first(kReplyFieldBytes))) return reply;
  *this = {};
  return std::nullopt;
}

}  // namespace gradwire::transport
