# 64-bit ARM by Debian's cross compiler. What is built runs under qemu-user: `make test-arm`.
set(CMAKE_SYSTEM_NAME Linux)
set(CMAKE_SYSTEM_PROCESSOR aarch64)
set(CMAKE_C_COMPILER aarch64-linux-gnu-gcc)
set(CMAKE_CXX_COMPILER aarch64-linux-gnu-g++)
set(CMAKE_CROSSCOMPILING_EMULATOR qemu-aarch64-static -L /usr/aarch64-linux-gnu)
# Used header-only, so that of the building machine serves.
file(GLOB fmt_DIR /usr/lib/*/cmake/fmt)
# So do its headers of OpenSSL, of which Debian keeps two in a folder for the architecture.
file(GLOB openssl_configuration /usr/include/*-linux-gnu/openssl/opensslconf.h)
if(openssl_configuration MATCHES "^(/usr/include/[^/]+)/")
  set(CMAKE_CXX_FLAGS_INIT "-idirafter ${CMAKE_MATCH_1}")
endif()
