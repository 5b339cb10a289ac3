# Every fuzz/NAME_fuzz.cc defines LLVMFuzzerTestOneInput and is built
#   with GRADWIRE_TESTS into `fuzz_replay NAME FILE...`, which needs no engine and runs in ctest;
#   with GRADWIRE_FUZZ  as NAME_fuzz: libFuzzer (clang only).
# Seeds: tests/golden, tests/malformed, fuzz/corpus/NAME.

file(GLOB gradwire_fuzz_sources CONFIGURE_DEPENDS fuzz/*_fuzz.cc)
if(NOT GRADWIRE_CLI)
  list(FILTER gradwire_fuzz_sources EXCLUDE REGEX "/(source_file|file_layout)_fuzz")
endif()
if(NOT GRADWIRE_NCCL)
  list(FILTER gradwire_fuzz_sources EXCLUDE REGEX "/(history|transport)_fuzz")
endif()

if(GRADWIRE_FUZZ)
  if(NOT CMAKE_CXX_COMPILER_ID MATCHES "Clang")
    message(FATAL_ERROR "GRADWIRE_FUZZ needs clang: use the preset `fuzz`")
  endif()
  foreach(library gradwire_codec gradwire_library gradwire_files gradwire_cli_parts
                  gradwire_transport gradwire_tcp gradwire_nccl_parts gradwire_simt)
    if(TARGET ${library})
      target_compile_options(${library} PRIVATE -fsanitize=fuzzer-no-link)
    endif()
  endforeach()
endif()

foreach(source IN LISTS gradwire_fuzz_sources)
  get_filename_component(target ${source} NAME_WE)
  string(REGEX REPLACE "_fuzz$" "" name ${target})
  if(GRADWIRE_FUZZ)
    add_executable(${target} ${source})
    target_compile_options(${target} PRIVATE -fsanitize=fuzzer)
    target_link_options(${target} PRIVATE -fsanitize=fuzzer)
    list(APPEND gradwire_fuzz_targets ${target})
  endif()
  if(GRADWIRE_TESTS)
    file(STRINGS ${source} includes REGEX "^#include")
    list(APPEND replay_includes ${includes})
    string(APPEND replay_targets "namespace ${target} {\n"
           "namespace gradwire { using namespace ::gradwire; }\n"
           "namespace gradwire::fuzz { using namespace ::gradwire::fuzz; }\n"
           "#define LLVMFuzzerTestOneInput run_${name}\n"
           "#include \"${source}\"\n#undef LLVMFuzzerTestOneInput\n}\n")
    string(APPEND replay_cases "  if (name == \"${name}\") return ${target}::run_${name};\n")
    add_test(NAME ${target}_replay
             COMMAND fuzz_replay ${name} tests/golden tests/malformed fuzz/corpus/${name}
             WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
    set_tests_properties(${target}_replay PROPERTIES TIMEOUT 600 LABELS fuzz)
  endif()
endforeach()

# One unit for all replays, with each target in a namespace of its own. Their headers come first,
# so that the includes inside those namespaces do nothing.
if(GRADWIRE_TESTS)
  list(JOIN replay_includes "\n" replay_includes)
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${gradwire_fuzz_sources})
  file(CONFIGURE OUTPUT fuzz_replay.cc CONTENT [[
@replay_includes@
@replay_targets@
#include "standalone_main.cc"
FuzzTarget find_target(const std::string& name) {
@replay_cases@  return nullptr;
}
]])
  add_executable(fuzz_replay ${CMAKE_CURRENT_BINARY_DIR}/fuzz_replay.cc)
  target_compile_options(fuzz_replay PRIVATE -Og)
  list(APPEND gradwire_fuzz_targets fuzz_replay)
endif()

foreach(target IN LISTS gradwire_fuzz_targets)
  set_target_properties(${target} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/fuzz)
  target_include_directories(${target} PRIVATE fuzz tests/cpp testbed/cpp)
  target_link_libraries(${target} PRIVATE gradwire::gradwire gradwire_internal gradwire_simt)
  target_link_libraries(${target} PRIVATE $<TARGET_NAME_IF_EXISTS:gradwire_cli_parts>
                                          $<TARGET_NAME_IF_EXISTS:gradwire_network>)
  gradwire_warnings(${target})
endforeach()
