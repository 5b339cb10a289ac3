# The TCP transport, which the NCCL plugin and the Python extension share. It is not installed.

file(GLOB_RECURSE gradwire_transport_sources CONFIGURE_DEPENDS src/transport/*.cc)
add_library(gradwire_transport OBJECT ${gradwire_transport_sources})
gradwire_library_part(gradwire_transport)
target_link_libraries(gradwire_transport PRIVATE gradwire_deps::openssl)

# Only this part, which implements transport/tcp.h, needs the library's exchanges.
file(GLOB gradwire_tcp_sources CONFIGURE_DEPENDS src/tcp/*.cc)
add_library(gradwire_tcp STATIC ${gradwire_tcp_sources})
gradwire_library_part(gradwire_tcp)
target_sources(gradwire_tcp PRIVATE $<TARGET_OBJECTS:gradwire_transport>)
target_link_libraries(gradwire_tcp PUBLIC gradwire::gradwire PRIVATE ${CMAKE_DL_LIBS})

# Ranks compare this hash. Unlike Git's revision, it also exists in a source archive.
file(GLOB_RECURSE gradwire_protocol_sources src/*.cc src/*.h)
list(FILTER gradwire_protocol_sources INCLUDE REGEX "/src/(exchange|lossless/sums|nccl|tcp|transport)/")
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${gradwire_protocol_sources})
set(gradwire_revision "")
foreach(source IN LISTS gradwire_protocol_sources)
  file(READ ${source} text)
  string(SHA1 gradwire_revision "${gradwire_revision}${text}")
endforeach()
string(SUBSTRING ${gradwire_revision} 0 6 gradwire_revision)
set_source_files_properties(
  src/transport/build_version.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_DEFINITIONS
                                            GRADWIRE_REVISION="${gradwire_revision}")
