# The plugin <build>/libnccl-net-gradwire.so, which needs neither CUDA nor NCCL.

file(GLOB_RECURSE gradwire_network_sources CONFIGURE_DEPENDS src/nccl/*.cc)
list(FILTER gradwire_network_sources EXCLUDE REGEX "/(entry_points|without_repeats)\\.cc$")
add_library(gradwire_nccl_parts OBJECT ${gradwire_network_sources})
gradwire_library_part(gradwire_nccl_parts)
# nlohmann-json is slow to optimize, and only writes one record per second.
set_source_files_properties(
  src/nccl/reporting/record_json.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_OPTIONS
                                     $<$<CONFIG:Release>:-O1>)

# Tests, benchmarks and fuzz targets link all but the entry points, beside the whole library.
add_library(gradwire_network STATIC $<TARGET_OBJECTS:gradwire_nccl_parts>)
target_compile_definitions(gradwire_network INTERFACE GRADWIRE_VERSION="${PROJECT_VERSION}")
target_link_libraries(gradwire_network PUBLIC gradwire_tcp gradwire_internal ${CMAKE_DL_LIBS})

add_library(gradwire_nccl_plugin MODULE ${CMAKE_CURRENT_SOURCE_DIR}/src/nccl/interface/entry_points.cc
                                        ${CMAKE_CURRENT_SOURCE_DIR}/src/nccl/coding/without_repeats.cc)
gradwire_library_part(gradwire_nccl_plugin)
set(gradwire_exports ${CMAKE_CURRENT_SOURCE_DIR}/src/nccl/interface/exports.map)
set_target_properties(gradwire_nccl_plugin PROPERTIES OUTPUT_NAME nccl-net-gradwire
                                                      LINK_DEPENDS ${gradwire_exports})
target_link_libraries(gradwire_nccl_plugin PRIVATE gradwire_nccl_parts gradwire_transport
                                                   gradwire_codec ${CMAKE_DL_LIBS})
if(NOT GRADWIRE_SANITIZE) # Clang leaves the sanitizers' symbols to the program.
  target_link_options(gradwire_nccl_plugin PRIVATE LINKER:--no-undefined)
endif()
# NCCL unloads a plugin with its last communicator, even if an aborted set-up has left connections
# open. With "nodelete" the code of their threads stays mapped.
target_link_options(gradwire_nccl_plugin PRIVATE LINKER:--version-script=${gradwire_exports}
                    LINKER:-z,nodelete)
# The SONAME lets NCCL find a loaded plugin by its name, whatever the library path is.
target_link_options(gradwire_nccl_plugin PRIVATE LINKER:-soname,libnccl-net-gradwire.so)
add_dependencies(gradwire_product gradwire_nccl_plugin)
