# Third-party libraries; GradwireFindOrFetch.cmake explains the arguments. The library's own are
# header-only, so an installed gradwire needs none of them at link time or run time. It loads zstd
# where the system has it (src/base/zstd/library.h).

include(GradwireFindOrFetch)

gradwire_dependency(
  fmt VERSION 9 TARGET fmt::fmt-header-only HEADER fmt/format.h DEBIAN libfmt-dev RPM fmt-devel
  CONDA include/fmt lib/libfmt* lib/cmake/fmt
  URL https://github.com/fmtlib/fmt/archive/refs/tags/12.1.0.tar.gz
  SHA256 ea7de4299689e12b6dddd392f9896f08fb0777ac7168897a244a6d6085043fea
  INCLUDE include DEFINES FMT_HEADER_ONLY=1)
gradwire_dependency(
  xxhash HEADER xxhash.h DEBIAN libxxhash-dev RPM xxhash-devel
  URL https://github.com/Cyan4973/xxHash/archive/refs/tags/v0.8.1.tar.gz
  SHA256 3bb6b7d6f30c591dd65aaaff1c8b7a5b94d81687998ca9400082c739a690436c
  INCLUDE .)
gradwire_dependency(
  nlohmann_json VERSION 3.10 TARGET nlohmann_json::nlohmann_json HEADER nlohmann/json.hpp
  DEBIAN nlohmann-json3-dev RPM json-devel
  CONDA include/nlohmann share/cmake/nlohmann_json lib/cmake/nlohmann_json
  URL https://github.com/nlohmann/json/archive/refs/tags/v3.11.2.tar.gz
  SHA256 d69f9deb6a75e2580465c6c4c5111b89c4dc2fa94e3a85fcd2ffcd9a143d9273
  INCLUDE include)

if(GRADWIRE_CLI)
  gradwire_dependency(
    CLI11 VERSION 2 TARGET CLI11::CLI11 HEADER CLI/CLI.hpp DEBIAN libcli11-dev RPM cli11-devel
    CONDA include/CLI lib/libCLI11* share/cmake/CLI11 lib/cmake/CLI11
    URL https://github.com/CLIUtils/CLI11/archive/refs/tags/v2.1.2.tar.gz
    SHA256 26291377e892ba0e5b4972cdfd4a2ab3bf53af8dac1f4ea8fe0d1376b625c8cb
    INCLUDE include)
endif()
if(GRADWIRE_CLI OR GRADWIRE_PYTHON)
  gradwire_dependency(
    zstd HEADER zstd.h LIBRARY zstd DEBIAN libzstd-dev RPM libzstd-devel
    CONDA include/zstd*.h lib/libzstd.*
    URL https://github.com/facebook/zstd/releases/download/v1.5.7/zstd-1.5.7.tar.gz
    SHA256 eb33e51f49a15e023950cd7825ca74a4a2b43db8354825ac24fc1b7ee09e6fa3
    INCLUDE lib SOURCES lib/common/*.c lib/compress/*.c lib/decompress/*.c
    DEFINES ZSTD_DISABLE_ASM DYNAMIC_BMI2=0)
  gradwire_dependency(
    zlib HEADER zlib.h LIBRARY z DEBIAN zlib1g-dev RPM zlib-devel
    CONDA include/zlib*.h include/zconf.h lib/libz.*
    URL https://github.com/madler/zlib/releases/download/v1.3.1/zlib-1.3.1.tar.gz
    SHA256 9a93b2b7dfdac77ceba5a558a580e74667dd6fede4585b91eefb60f03b72df23
    INCLUDE . SOURCES adler32.c crc32.c deflate.c inf*.c trees.c zutil.c)
endif()
if(GRADWIRE_CLI)
  # libzip only finds the members of zip files, so it needs no codec or cipher. It insists on zlib,
  # and gets the one from above.
  get_target_property(zlib_include gradwire_deps::zlib INTERFACE_INCLUDE_DIRECTORIES)
  if(NOT TARGET ZLIB::ZLIB)
    add_library(ZLIB::ZLIB INTERFACE IMPORTED)
    target_link_libraries(ZLIB::ZLIB INTERFACE gradwire_deps::zlib)
  endif()
  gradwire_dependency(
    libzip HEADER zip.h LIBRARY zip DEBIAN libzip-dev RPM libzip-devel
    CONDA include/zip.h include/zipconf.h lib/libzip.*
    URL https://libzip.org/download/libzip-1.11.2.tar.gz
    SHA256 6b2a43837005e1c23fdfee532b78f806863e412d2089b9c42b49ab08cbcd7665
    INCLUDE lib SUBPROJECT zip
    SETTINGS ZLIB_INCLUDE_DIR=${zlib_include} ZLIB_LIBRARY=z LIBZIP_DO_INSTALL=OFF
             BUILD_TOOLS=OFF BUILD_REGRESS=OFF BUILD_OSSFUZZ=OFF BUILD_EXAMPLES=OFF BUILD_DOC=OFF
             ENABLE_BZIP2=OFF ENABLE_LZMA=OFF ENABLE_ZSTD=OFF ENABLE_COMMONCRYPTO=OFF
             ENABLE_GNUTLS=OFF ENABLE_MBEDTLS=OFF ENABLE_OPENSSL=OFF ENABLE_WINDOWS_CRYPTO=OFF)
endif()

if(GRADWIRE_TESTS)
  # For another CPU, the sources of Debian's package are built.
  if(CMAKE_CROSSCOMPILING AND NOT FETCHCONTENT_SOURCE_DIR_GTEST AND EXISTS /usr/src/googletest)
    set(FETCHCONTENT_SOURCE_DIR_GTEST /usr/src/googletest)
  endif()
  gradwire_dependency(
    GTest VERSION 1.11 TARGET GTest::gmock HEADER gmock/gmock.h
    DEBIAN libgtest-dev libgmock-dev RPM gtest-devel gmock-devel
    CONDA include/gtest include/gmock lib/libgtest* lib/libgmock* lib/cmake/GTest
    URL https://github.com/google/googletest/archive/refs/tags/v1.14.0.tar.gz
    SHA256 8ad598c73ad796e0d8280b082cebd82a630d73e73cd3c70057938a6501bba5d7
    INCLUDE googlemock/include SUBPROJECT gmock SETTINGS INSTALL_GTEST=OFF)
endif()

# Few systems have libzip, so the command loads a shared one only when it meets a zip file.
function(gradwire_use_libzip target)
  get_target_property(library gradwire_deps::libzip INTERFACE_LINK_LIBRARIES)
  if(library MATCHES "\\.so$")
    file(REAL_PATH ${library} library)
  endif()
  if(library MATCHES "^(.*)/(libzip\\.so\\.[0-9]+)[.0-9]*$")
    target_include_directories(${target} SYSTEM PRIVATE ${GRADWIRE_LIBZIP_INCLUDE_DIR})
    target_compile_definitions(${target} PRIVATE GRADWIRE_LIBZIP_FOLDER="${CMAKE_MATCH_1}"
                                                 GRADWIRE_LIBZIP_FILE="${CMAKE_MATCH_2}")
  else()
    target_link_libraries(${target} PRIVATE gradwire_deps::libzip gradwire_deps::zlib)
  endif()
endfunction()

gradwire_require_dependencies()
