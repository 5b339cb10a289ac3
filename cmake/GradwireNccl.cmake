# The plugin <build>/libnccl-net-gradwire.so, which needs neither CUDA nor NCCL.

# All but the entry points is a static library, which the tests and the fuzz targets link too.
file(GLOB_RECURSE gradwire_network_sources CONFIGURE_DEPENDS src/nccl/*.cc)
list(FILTER gradwire_network_sources EXCLUDE REGEX "/entry_points\\.cc$")
add_library(gradwire_network STATIC ${gradwire_network_sources})
set_target_properties(gradwire_network PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_compile_definitions(gradwire_network PUBLIC GRADWIRE_VERSION="${PROJECT_VERSION}")
target_link_libraries(gradwire_network PUBLIC gradwire_tcp gradwire_internal ${CMAKE_DL_LIBS})
gradwire_warnings(gradwire_network)
gradwire_group_by_folder(gradwire_network)
# nlohmann-json is slow to optimize, and only writes one record per second.
set_source_files_properties(
  src/nccl/record_json.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_OPTIONS
                                     $<$<CONFIG:Release>:-O1>)

add_library(gradwire_nccl_plugin MODULE src/nccl/entry_points.cc)
set(gradwire_exports ${CMAKE_CURRENT_SOURCE_DIR}/src/nccl/exports.map)
set_target_properties(
  gradwire_nccl_plugin PROPERTIES OUTPUT_NAME nccl-net-gradwire LINK_DEPENDS ${gradwire_exports}
                                  INSTALL_RPATH $<$<BOOL:${BUILD_SHARED_LIBS}>:$ORIGIN/..>)
target_link_libraries(gradwire_nccl_plugin PRIVATE gradwire_network)
gradwire_warnings(gradwire_nccl_plugin)
# NCCL unloads a plugin with its last communicator, even if an aborted set-up has left connections
# open. With "nodelete" the code of their threads stays mapped.
target_link_options(gradwire_nccl_plugin PRIVATE LINKER:--version-script=${gradwire_exports}
                    LINKER:-z,nodelete)
# The SONAME lets NCCL find a loaded plugin by its name, whatever the library path is.
target_link_options(gradwire_nccl_plugin PRIVATE LINKER:-soname,libnccl-net-gradwire.so)
add_dependencies(gradwire_product gradwire_nccl_plugin)
