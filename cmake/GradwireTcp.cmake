# The TCP transport, which the NCCL plugin and the Python extension share. It is not installed.

file(GLOB gradwire_tcp_sources CONFIGURE_DEPENDS src/transport/*.cc src/tcp/*.cc)
add_library(gradwire_tcp STATIC ${gradwire_tcp_sources})
set_target_properties(gradwire_tcp PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_compile_definitions(gradwire_tcp PRIVATE GRADWIRE_VERSION="${PROJECT_VERSION}")
target_link_libraries(gradwire_tcp PUBLIC gradwire::gradwire PRIVATE gradwire_internal
                                                                     ${CMAKE_DL_LIBS})
gradwire_warnings(gradwire_tcp)
gradwire_group_by_folder(gradwire_tcp)
