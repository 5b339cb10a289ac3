#include "transport/sockets/tls.h"

#include <dlfcn.h>

#include <openssl/err.h>
#include <openssl/ssl.h>

#include "base/fail.h"

namespace gradwire::transport {
namespace {

void* load_openssl() {
  for (const char* const name : {"libssl.so.3", "libssl.so.1.1", "libssl.so"})
    if (void* const library = ::dlopen(name, RTLD_NOW | RTLD_LOCAL)) return library;
  fail(ErrorKind::unsupported, "TLS needs OpenSSL 1.1.1 or later, but libssl was not found");
}

void* openssl_function(const char* name) {
  static void* const library = load_openssl();
  void* const function = ::dlsym(library, name);
  if (function == nullptr) fail(ErrorKind::unsupported, "this OpenSSL has no {}", name);
  return function;
}

/// Stands for the function of that name, with the type that the headers declare.
#define GRADWIRE_OPENSSL(name)                                                                  \
  [] {                                                                                          \
    static auto* const function = reinterpret_cast<decltype(&(name))>(openssl_function(#name)); \
    return function;                                                                            \
  }()

TlsStream::Wire& wire_of(BIO* bio) {
  return *static_cast<TlsStream::Wire*>(GRADWIRE_OPENSSL(BIO_get_data)(bio));
}

int report_to_openssl(BIO* bio, TlsStream::Wire& wire, IoResult result, int direction) {
  wire.error = result.error;
  GRADWIRE_OPENSSL(BIO_clear_flags)(bio, BIO_FLAGS_RWS | BIO_FLAGS_SHOULD_RETRY);
  if (result.bytes > 0) return static_cast<int>(result.bytes);
  // NOLINTNEXTLINE(bugprone-signed-bitwise): OpenSSL's flags are signed.
  if (result.error == 0) GRADWIRE_OPENSSL(BIO_set_flags)(bio, direction | BIO_FLAGS_SHOULD_RETRY);
  return -1;
}

int read_wire(BIO* bio, char* out, int size) {
  auto& wire = wire_of(bio);
  return report_to_openssl(
      bio, wire, wire.read({reinterpret_cast<std::uint8_t*>(out), static_cast<std::size_t>(size)}),
      BIO_FLAGS_READ);
}

int write_wire(BIO* bio, const char* bytes, int size) {
  auto& wire = wire_of(bio);
  const IoResult result =
      wire.write({reinterpret_cast<const std::uint8_t*>(bytes), static_cast<std::size_t>(size)});
  return report_to_openssl(bio, wire, result, BIO_FLAGS_WRITE);
}

long control_wire(BIO* /*bio*/, int command, long /*number*/, void* /*pointer*/) {
  return command == BIO_CTRL_FLUSH ? 1 : 0;
}

/// OpenSSL's own socket I/O would raise SIGPIPE when a peer has gone.
const BIO_METHOD* wire_method() {
  static const BIO_METHOD* const method = [] {
    BIO_METHOD* const made = GRADWIRE_OPENSSL(BIO_meth_new)(
        // NOLINTNEXTLINE(bugprone-signed-bitwise): OpenSSL's types are signed.
        GRADWIRE_OPENSSL(BIO_get_new_index)() | BIO_TYPE_SOURCE_SINK, "gradwire");
    if (made == nullptr) throw std::bad_alloc();
    GRADWIRE_OPENSSL(BIO_meth_set_read)(made, &read_wire);
    GRADWIRE_OPENSSL(BIO_meth_set_write)(made, &write_wire);
    GRADWIRE_OPENSSL(BIO_meth_set_ctrl)(made, &control_wire);
    return made;
  }();
  return method;
}

}  // namespace

TlsContext::TlsContext(const TlsFiles& files) {
  SSL_CTX* const context = GRADWIRE_OPENSSL(SSL_CTX_new)(GRADWIRE_OPENSSL(TLS_method)());
  if (context == nullptr) fail(ErrorKind::unsupported, "OpenSSL cannot create a TLS context");
  context_ = {context, GRADWIRE_OPENSSL(SSL_CTX_free)};
  const auto check = [](int result, const char* what, const std::string& path) {
    GRADWIRE_OPENSSL(ERR_clear_error)();
    if (result != 1) fail(ErrorKind::invalid_argument, "TLS cannot use the {} '{}'", what, path);
  };
  const auto or_null = [](const std::string& path) {
    return path.empty() ? nullptr : path.c_str();
  };
  check(GRADWIRE_OPENSSL(SSL_CTX_use_certificate_chain_file)(context, files.certificate.c_str()),
        "certificate", files.certificate);
  check(GRADWIRE_OPENSSL(SSL_CTX_use_PrivateKey_file)(context, files.key.c_str(), SSL_FILETYPE_PEM),
        "key", files.key);
  check(GRADWIRE_OPENSSL(SSL_CTX_load_verify_locations)(context, or_null(files.authority_file),
                                                        or_null(files.authority_folder)),
        "certificate authority", files.authority_file + files.authority_folder);
  GRADWIRE_OPENSSL(SSL_CTX_set_verify)(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT,
                                       nullptr);
  GRADWIRE_OPENSSL(SSL_CTX_ctrl)(context, SSL_CTRL_SET_MIN_PROTO_VERSION, TLS1_2_VERSION, nullptr);
  GRADWIRE_OPENSSL(SSL_CTX_ctrl)(
      context, SSL_CTRL_MODE, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER,
      nullptr);
  // A sender takes any byte after the greeting for the end of the connection.
  GRADWIRE_OPENSSL(SSL_CTX_set_num_tickets)(context, 0);
}

TlsStream::TlsStream(const TlsContext& context, Wire wire, bool is_server)
    : wire_(std::make_unique<Wire>(std::move(wire))) {
  SSL* const session = GRADWIRE_OPENSSL(SSL_new)(context.context_.get());
  if (session == nullptr) throw std::bad_alloc();
  session_ = {session, GRADWIRE_OPENSSL(SSL_free)};
  BIO* const bio = GRADWIRE_OPENSSL(BIO_new)(wire_method());
  if (bio == nullptr) throw std::bad_alloc();
  GRADWIRE_OPENSSL(BIO_set_data)(bio, wire_.get());
  GRADWIRE_OPENSSL(BIO_set_init)(bio, 1);
  GRADWIRE_OPENSSL(SSL_set_bio)(session, bio, bio);
  if (is_server) {
    GRADWIRE_OPENSSL(SSL_set_accept_state)(session);
  } else {
    GRADWIRE_OPENSSL(SSL_set_connect_state)(session);
  }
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
    const int reason = GRADWIRE_OPENSSL(SSL_get_error)(session_.get(), 0);
    GRADWIRE_OPENSSL(ERR_clear_error)();
    if (reason == SSL_ERROR_WANT_READ || reason == SSL_ERROR_WANT_WRITE) {
      blocked_on_ =
          reason == SSL_ERROR_WANT_READ ? Socket::Direction::read : Socket::Direction::write;
    } else if (reason == SSL_ERROR_ZERO_RETURN) {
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
    return GRADWIRE_OPENSSL(SSL_read_ex)(session_.get(), &out[at], out.size() - at, moved);
  });
}

IoResult TlsStream::write(ByteSpan bytes) {
  return repeat(bytes.size(), [&](std::size_t at, std::size_t* moved) {
    return GRADWIRE_OPENSSL(SSL_write_ex)(session_.get(), &bytes[at], bytes.size() - at, moved);
  });
}

bool TlsStream::has_buffered_input() const {
  return GRADWIRE_OPENSSL(SSL_pending)(session_.get()) > 0;
}

}  // namespace gradwire::transport
