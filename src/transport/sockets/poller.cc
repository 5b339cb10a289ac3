#include "transport/sockets/poller.h"

#include <algorithm>
#include <cerrno>
#include <system_error>
#include <unistd.h>

#include "base/fail.h"

namespace gradwire::transport {

Poller::Poller() {
  if (::pipe(pipe_.data()) != 0)
    fail(ErrorKind::io, "cannot create a pipe: {}", std::generic_category().message(errno));
  for (const int descriptor : pipe_) make_non_blocking(descriptor);
}

Poller::~Poller() {
  for (const int descriptor : pipe_) ::close(descriptor);
}

void Poller::clear() {
  watched_.assign({{.fd = pipe_[0], .events = POLLIN, .revents = 0}});
  buffered_.clear();
  deadline_ = Clock::time_point::max();
}

void Poller::watch(const Socket& socket, Socket::Direction direction) {
  if (socket.has_buffered_input(direction)) {
    buffered_.push_back(position());
    wake_by({});
  }
  watched_.push_back(socket.poll_request(direction));
}

void Poller::wait() {
  using Milliseconds = std::chrono::milliseconds;
  const Clock::time_point now = Clock::now();
  const Clock::duration left =
      std::min<Clock::duration>(std::max(deadline_, now) - now, std::chrono::hours(1));
  ::poll(watched_.data(), watched_.size(),
         static_cast<int>(std::chrono::ceil<Milliseconds>(left).count()));
  for (const std::size_t position : buffered_) watched_[position].revents = POLLIN;
  std::array<char, 256> signals{};
  if (watched_.front().revents != 0) std::ignore = ::read(pipe_[0], signals.data(), signals.size());
}

bool Poller::is_ready(std::size_t begin, std::size_t end) const {
  return std::ranges::any_of(std::span(watched_).subspan(begin, end - begin),
                             [](const pollfd& each) { return each.revents != 0; });
}

// A full pipe refuses the byte, and wakes the thread all the same.
void Poller::wake() const noexcept { std::ignore = ::write(pipe_[1], "", 1); }

}  // namespace gradwire::transport
