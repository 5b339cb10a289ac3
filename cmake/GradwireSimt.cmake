# The GPU kernels' own source for a CPU, for the tests and the fuzz targets.

add_library(gradwire_simt STATIC testbed/simt/fibers.cc testbed/simt/warp.cc)
target_include_directories(gradwire_simt PUBLIC testbed)
target_link_libraries(gradwire_simt PRIVATE gradwire::gradwire gradwire_internal)
target_compile_options(gradwire_simt PRIVATE -O2 -fno-strict-aliasing -ffp-contract=off)
if(GRADWIRE_SANITIZE MATCHES "undefined") # A GPU traps on what a CPU would let pass.
  target_compile_options(gradwire_simt PRIVATE -O1 -fsanitize=alignment)
endif()
gradwire_warnings(gradwire_simt)
