cmake_minimum_required(VERSION 3.24)

set(gradwire_version_header ${CMAKE_CURRENT_SOURCE_DIR}/include/gradwire/version.h)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${gradwire_version_header})
file(STRINGS ${gradwire_version_header} gradwire_version_lines
     REGEX "^#define GRADWIRE_VERSION_(MAJOR|MINOR|PATCH) ")
string(REGEX MATCHALL "[0-9]+" gradwire_version_parts "${gradwire_version_lines}")
list(JOIN gradwire_version_parts "." gradwire_version)

project(
  gradwire
  VERSION ${gradwire_version}
  DESCRIPTION "Gradient and weight compression for distributed training"
  LANGUAGES C CXX)

option(BUILD_SHARED_LIBS "Build the library as a shared one" OFF)
option(GRADWIRE_INSTALL "Generate the install rules" ${PROJECT_IS_TOP_LEVEL})
option(GRADWIRE_CLI "Build the command line tool" ${PROJECT_IS_TOP_LEVEL})
set(gradwire_nccl_default OFF)
if(PROJECT_IS_TOP_LEVEL AND CMAKE_SYSTEM_NAME STREQUAL "Linux")
  set(gradwire_nccl_default ON)
endif()
option(GRADWIRE_NCCL "Build the network plugin for NCCL (Linux)" ${gradwire_nccl_default})
option(GRADWIRE_PYTHON "Build the Python extension" OFF)
option(GRADWIRE_PYTHON_INPLACE "Copy the extension and its stub into python/gradwire" OFF)
option(GRADWIRE_TESTS "Build the C++ tests and the fuzz replays" OFF)
option(GRADWIRE_FUZZ "Build the fuzz targets with libFuzzer (needs clang)" OFF)
option(GRADWIRE_BENCH "Build the benchmarks" OFF)
option(GRADWIRE_WERROR "Treat warnings as errors" OFF)
option(GRADWIRE_SCALAR "Use the plain loops only, no SIMD targets" OFF)
option(GRADWIRE_COMPACT_FALLBACK "Build faster; run slower on x86-64 CPUs without AVX2" OFF)
# A wheel has no place for it, and a project around this one asks if it wants it.
set(gradwire_mpi_default OFF)
if(PROJECT_IS_TOP_LEVEL AND NOT SKBUILD)
  set(gradwire_mpi_default AUTO)
endif()
set(GRADWIRE_MPI ${gradwire_mpi_default} CACHE STRING
    "Build the component mpi: AUTO (where MPI is found), ON, OFF")
set_property(CACHE GRADWIRE_MPI PROPERTY STRINGS AUTO ON OFF)
set(gradwire_cuda_default OFF)
if(PROJECT_IS_TOP_LEVEL)
  set(gradwire_cuda_default AUTO)
endif()
set(GRADWIRE_CUDA ${gradwire_cuda_default} CACHE STRING
    "Embed the GPU kernels: AUTO (where nvcc 13 is found), ON, OFF")
set_property(CACHE GRADWIRE_CUDA PROPERTY STRINGS AUTO ON OFF)
set(GRADWIRE_SANITIZE "" CACHE STRING "Sanitizers, as given to -fsanitize=")

include(GNUInstallDirs)
list(APPEND CMAKE_MODULE_PATH ${CMAKE_CURRENT_SOURCE_DIR}/cmake)
include(GradwireDefaults)

# --- library -----------------------------------------------------------------

find_package(Threads REQUIRED)
include(GradwireDependencies)

# What src/ and its tests may include besides the public headers.
add_library(gradwire_internal INTERFACE)
target_include_directories(gradwire_internal INTERFACE ${CMAKE_CURRENT_SOURCE_DIR}/src)
# Under -Og, as the preset `dev` has it, GCC refuses what xxhash.h demands to be inlined.
target_compile_definitions(gradwire_internal
                           INTERFACE XXH_INLINE_ALL $<$<CONFIG:Debug>:XXH_NO_INLINE_HINTS=1>)
target_compile_options(gradwire_internal INTERFACE -UFMT_HEADER_ONLY) # see src/base/formatted.cc
target_link_libraries(gradwire_internal INTERFACE gradwire_deps::fmt gradwire_deps::xxhash
                                                  gradwire_deps::nlohmann_json)

file(GLOB_RECURSE gradwire_sources CONFIGURE_DEPENDS src/*.cc)
list(FILTER gradwire_sources EXCLUDE REGEX "/src/(files|mpi|transport|tcp|nccl)/") # libraries of their own
file(GLOB gradwire_headers CONFIGURE_DEPENDS include/gradwire/*.h)
list(FILTER gradwire_headers EXCLUDE REGEX "/(mpi|mpi_allreduce|averager|libtorch)\\.h$")

# Each target that compiles a part of the library gets these settings.
function(gradwire_library_part target)
  set_target_properties(${target} PROPERTIES POSITION_INDEPENDENT_CODE ON)
  target_compile_features(${target} PUBLIC cxx_std_20)
  target_include_directories(${target} PUBLIC $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include>
                                              $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>)
  target_compile_definitions(${target} PRIVATE GRADWIRE_VERSION="${PROJECT_VERSION}")
  if(CMAKE_CXX_COMPILER_ID MATCHES "GNU|Clang")
    # A fused multiply-add rounds once where two operations round twice: other bits on some CPUs.
    target_compile_options(${target} PRIVATE -ffp-contract=off)
  endif()
  if(GRADWIRE_COMPACT_FALLBACK)
    target_compile_definitions(${target} PRIVATE GRADWIRE_COMPACT_FALLBACK=1)
  endif()
  if(GRADWIRE_SCALAR)
    target_compile_definitions(${target} PRIVATE GRADWIRE_SCALAR=1)
  endif()
  target_link_libraries(${target} PRIVATE $<BUILD_INTERFACE:gradwire_internal>
                                  PUBLIC Threads::Threads ${CMAKE_DL_LIBS})
  gradwire_warnings(${target})
  gradwire_group_by_folder(${target})
endfunction()

# The lossless codec is all that the NCCL plugin needs of the library.
set(gradwire_codec_folders "/src/(base|stages|frame|lossless|delta)/")
set(gradwire_codec_sources ${gradwire_sources})
list(FILTER gradwire_codec_sources INCLUDE REGEX "${gradwire_codec_folders}")
# The plugin gets neither pipeline `repeats`, which needs zstd, nor the plan cache that calls it.
list(FILTER gradwire_codec_sources EXCLUDE REGEX "/src/lossless/(repeats/|plan_cache)")
list(REMOVE_ITEM gradwire_sources ${gradwire_codec_sources})
add_library(gradwire_codec OBJECT ${gradwire_codec_sources})
gradwire_library_part(gradwire_codec)

# The target has a longer name because the command line tool is the file build/gradwire.
add_library(gradwire_library ${gradwire_sources})
add_library(gradwire::gradwire ALIAS gradwire_library)
gradwire_library_part(gradwire_library)
target_sources(gradwire_library PRIVATE $<TARGET_OBJECTS:gradwire_codec>)
target_link_libraries(gradwire_library PRIVATE $<BUILD_INTERFACE:gradwire_deps::zstd>)
if(TARGET gradwire_deps_zstd) # A zstd that is built from source becomes a part of the library.
  target_sources(gradwire_library PRIVATE $<TARGET_OBJECTS:gradwire_deps_zstd>)
endif()
set_target_properties(
  gradwire_library
  PROPERTIES OUTPUT_NAME gradwire
             EXPORT_NAME gradwire
             VERSION ${PROJECT_VERSION}
             SOVERSION ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR})
# Its pragma and macros are for xxhash.h alone.
set_source_files_properties(src/base/xxh3_avx2.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
# fmt and nlohmann-json are slow to optimize, and only handle messages and manifests.
set_source_files_properties(
  src/base/formatted.cc src/store/manifest.cc
  PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_OPTIONS $<$<NOT:$<CONFIG:Debug>>:-O1>)

include(GradwireCuda)

# Everything but tests and benchmarks; the parts below add themselves.
add_custom_target(gradwire_product DEPENDS gradwire_library)

# --- command line tool ---------------------------------------------------------

if(GRADWIRE_CLI OR GRADWIRE_PYTHON)
  # The command and the Python extension share this library, which is not installed. It links zlib,
  # which the core library does not need.
  file(GLOB_RECURSE gradwire_files_sources CONFIGURE_DEPENDS src/files/*.cc)
  add_library(gradwire_files STATIC ${gradwire_files_sources})
  set_target_properties(gradwire_files PROPERTIES POSITION_INDEPENDENT_CODE ON)
  target_include_directories(gradwire_files PUBLIC src)
  target_link_libraries(gradwire_files PUBLIC gradwire::gradwire gradwire_deps::fmt
                        PRIVATE gradwire_deps::zstd gradwire_deps::zlib)
  target_compile_definitions(gradwire_files PRIVATE ZLIB_CONST)
  target_compile_options(gradwire_files PRIVATE $<$<CONFIG:Release>:-Og>)
  gradwire_warnings(gradwire_files)
endif()
if(GRADWIRE_CLI)
  # All but main.cc is a library, which the fuzz targets link too.
  file(GLOB_RECURSE gradwire_cli_sources CONFIGURE_DEPENDS cli/*.cc)
  list(REMOVE_ITEM gradwire_cli_sources ${CMAKE_CURRENT_SOURCE_DIR}/cli/main.cc)
  add_library(gradwire_cli_parts STATIC ${gradwire_cli_sources})
  target_compile_definitions(gradwire_cli_parts PUBLIC GRADWIRE_VERSION="${PROJECT_VERSION}")
  target_link_libraries(
    gradwire_cli_parts
    PUBLIC gradwire_files
    PRIVATE gradwire_deps::nlohmann_json gradwire_deps::zstd gradwire_deps::zlib ${CMAKE_DL_LIBS})
  gradwire_use_libzip(gradwire_cli_parts)
  target_compile_definitions(gradwire_cli_parts PRIVATE ZLIB_CONST)
  target_include_directories(gradwire_cli_parts PUBLIC cli)
  add_executable(gradwire_cli cli/main.cc)
  set_target_properties(
    gradwire_cli PROPERTIES OUTPUT_NAME gradwire
                            RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR})
  target_link_libraries(gradwire_cli PRIVATE gradwire_cli_parts gradwire_deps::CLI11)
  gradwire_warnings(gradwire_cli_parts)
  gradwire_warnings(gradwire_cli)
  # The tool's own code waits for files, while CLI11 and nlohmann-json are slow to compile: each
  # gets one unit, and little optimization.
  set_target_properties(gradwire_cli_parts PROPERTIES UNITY_BUILD_BATCH_SIZE 0)
  target_compile_options(gradwire_cli_parts PRIVATE $<$<CONFIG:Release>:-Og>)
  # Not -O0: the linker keeps this unit's copies of std::string's members for the library too.
  target_compile_options(gradwire_cli PRIVATE $<$<CONFIG:Release>:-Og>)
  add_dependencies(gradwire_product gradwire_cli)
endif()

# --- TCP, NCCL, MPI, Python, tests, benchmarks: one file each -----------------------

if(GRADWIRE_NCCL OR GRADWIRE_PYTHON)
  include(GradwireTcp)
endif()
if(GRADWIRE_NCCL)
  include(GradwireNccl)
endif()
if(GRADWIRE_PYTHON)
  include(GradwirePython)
else() # The release preset sets this variable, and CMake would warn if nothing read it.
  set(gradwire_unused "${Python_EXECUTABLE}")
endif()
if(GRADWIRE_TESTS OR GRADWIRE_FUZZ)
  include(GradwireSimt)
endif()
if(GRADWIRE_TESTS)
  enable_testing()
  include(GradwireTests)
endif()
include(GradwireMpi)
if(GRADWIRE_TESTS OR GRADWIRE_FUZZ)
  include(GradwireFuzz)
endif()
if(GRADWIRE_BENCH)
  include(GradwireBench)
endif()
if(GRADWIRE_INSTALL)
  include(GradwireInstall)
endif()
