#include "transport/sockets/tls.h"

#include <dlfcn.h>

#include "base/fail.h"

namespace gradwire::transport {
namespace {

// These values are part of the binary interface of OpenSSL 1.1.1 and 3.
constexpr int kPemFile = 1, kRequirePeerCertificate = 3;
constexpr int kSetMode = 33, kPartialWritesFromMovingBuffers = 3;
constexpr int kSetMinimumVersion = 123, kTls12 = 0x0303;
constexpr int kWantsRead = 2, kWantsWrite = 3, kPeerHasClosed = 6;
constexpr int kSourceAndSink = 0x0400, kFlush = 11;
constexpr int kRetryRead = 9, kRetryWrite = 10, kRetryFlags = 15;

void* load_openssl() {
  for (const char* const name : {"libssl.so.3", "libssl.so.1.1", "libssl.so"})
    if (void* const library = ::dlopen(name, RTLD_NOW | RTLD_LOCAL)) return library;
  fail(ErrorKind::unsupported, "TLS needs OpenSSL 1.1.1 or later, but libssl was not found");
}

/// Calls the function of that name. All of OpenSSL's objects are passed as void pointers.
template <typename Result = int, typename... Arguments>
Result openssl(const char* name, Arguments... arguments) {
  static void* const library = load_openssl();
  // Names are literals, so their addresses identify them.
  thread_local std::vector<std::pair<const char*, void*>> known;
  auto found = std::ranges::find(known, name, &std::pair<const char*, void*>::first);
  if (found == known.end()) {
    void* const function = ::dlsym(library, name);
    if (function == nullptr) fail(ErrorKind::unsupported, "this OpenSSL has no {}", name);
    found = known.emplace(known.end(), name, function);
  }
  return reinterpret_cast<Result (*)(Arguments...)>(found->second)(arguments...);
}

int report_to_openssl(void* bio, TlsStream::Wire& wire, IoResult result, int retry_flags) {
  wire.error = result.error;
  openssl<void>("BIO_clear_flags", bio, kRetryFlags);
  if (result.bytes > 0) return static_cast<int>(result.bytes);
  if (result.error == 0) openssl<void>("BIO_set_flags", bio, retry_flags);
  return -1;
}

int read_wire(void* bio, std::uint8_t* out, int size) {
  auto& wire = *openssl<TlsStream::Wire*>("BIO_get_data", bio);
  return report_to_openssl(bio, wire, wire.read({out, static_cast<std::size_t>(size)}), kRetryRead);
}

int write_wire(void* bio, const std::uint8_t* bytes, int size) {
  auto& wire = *openssl<TlsStream::Wire*>("BIO_get_data", bio);
  const IoResult result = wire.write({bytes, static_cast<std::size_t>(size)});
  return report_to_openssl(bio, wire, result, kRetryWrite);
}

long control_wire(void* /*bio*/, int command, long /*number*/, void* /*pointer*/) {
  return command == kFlush ? 1 : 0;
}

/// OpenSSL's own socket I/O would raise SIGPIPE when a peer has gone.
void* wire_method() {
  static void* const method = [] {
    void* const made =
        openssl<void*>("BIO_meth_new", openssl("BIO_get_new_index") + kSourceAndSink, "gradwire");
    if (made == nullptr) throw std::bad_alloc();
    openssl("BIO_meth_set_read", made, &read_wire);
    openssl("BIO_meth_set_write", made, &write_wire);
    openssl("BIO_meth_set_ctrl", made, &control_wire);
    return made;
  }();
  return method;
}

}  // namespace

TlsContext::TlsContext(const TlsFiles& files) {
  void* const context = openssl<void*>("SSL_CTX_new", openssl<const void*>("TLS_method"));
  if (context == nullptr) fail(ErrorKind::unsupported, "OpenSSL cannot create a TLS context");
  context_ = {context, [](void* own) { openssl<void>("SSL_CTX_free", own); }};
  const auto check = [](int result, const char* what, const std::string& path) {
    openssl<void>("ERR_clear_error");
    if (result != 1) fail(ErrorKind::invalid_argument, "TLS cannot use the {} '{}'", what, path);
  };
  const auto or_null = [](const std::string& path) {
    return path.empty() ? nullptr : path.c_str();
  };
  check(openssl("SSL_CTX_use_certificate_chain_file", context, files.certificate.c_str()),
        "certificate", files.certificate);
  check(openssl("SSL_CTX_use_PrivateKey_file", context, files.key.c_str(), kPemFile), "key",
        files.key);
  check(openssl("SSL_CTX_load_verify_locations", context, or_null(files.authority_file),
                or_null(files.authority_folder)),
        "certificate authority", files.authority_file + files.authority_folder);
  void* const none = nullptr;
  openssl<void>("SSL_CTX_set_verify", context, kRequirePeerCertificate, none);
  openssl<long>("SSL_CTX_ctrl", context, kSetMinimumVersion, long{kTls12}, none);
  openssl<long>("SSL_CTX_ctrl", context, kSetMode, long{kPartialWritesFromMovingBuffers}, none);
  // A sender takes any byte after the greeting for the end of the connection.
  openssl("SSL_CTX_set_num_tickets", context, std::size_t{0});
}

TlsStream::TlsStream(const TlsContext& context, Wire wire, bool is_server)
    : wire_(std::make_unique<Wire>(std::move(wire))) {
  void* const session = openssl<void*>("SSL_new", context.context_.get());
  if (session == nullptr) throw std::bad_alloc();
  session_ = {session, [](void* own) { openssl<void>("SSL_free", own); }};
  void* const bio = openssl<void*>("BIO_new", wire_method());
  if (bio == nullptr) throw std::bad_alloc();
  openssl<void>("BIO_set_data", bio, wire_.get());
  openssl<void>("BIO_set_init", bio, 1);
  openssl<void>("SSL_set_bio", session, bio, bio);
  openssl<void>(is_server ? "SSL_set_accept_state" : "SSL_set_connect_state", session);
}

// Each call of OpenSSL moves at most one record of 16 KiB.
template <typename Call>
IoResult TlsStream::repeat(std::size_t bytes, const Call& call) {
  IoResult result;
  blocked_on_.reset();
  while (result.bytes < bytes) {
    std::size_t moved = 0;
    if (call(result.bytes, &moved) == 1) {
      result.bytes += moved;
      continue;
    }
    const int reason = openssl("SSL_get_error", session_.get(), 0);
    openssl<void>("ERR_clear_error");
    if (reason == kWantsRead || reason == kWantsWrite) {
      blocked_on_ = reason == kWantsRead ? Socket::Direction::read : Socket::Direction::write;
    } else if (reason == kPeerHasClosed) {
      result.error = IoResult::kEndOfStream;
    } else {
      result.error = wire_->error != 0 ? wire_->error : IoResult::kTlsFailure;
    }
    break;
  }
  return result;
}

IoResult TlsStream::read(std::span<std::uint8_t> out) {
  return repeat(out.size(), [&](std::size_t at, std::size_t* moved) {
    return openssl("SSL_read_ex", session_.get(), &out[at], out.size() - at, moved);
  });
}

IoResult TlsStream::write(ByteSpan bytes) {
  return repeat(bytes.size(), [&](std::size_t at, std::size_t* moved) {
    return openssl("SSL_write_ex", session_.get(), &bytes[at], bytes.size() - at, moved);
  });
}

bool TlsStream::has_buffered_input() const { return openssl("SSL_pending", session_.get()) > 0; }

}  // namespace gradwire::transport
