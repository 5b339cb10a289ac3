# Programs against an installed gradwire:
#   cmake --install build/release --prefix PREFIX
#   cmake -S examples -B build/examples -DCMAKE_PREFIX_PATH=PREFIX && cmake --build build/examples
cmake_minimum_required(VERSION 3.24)
project(gradwire_examples LANGUAGES C CXX)

if(PROJECT_IS_TOP_LEVEL AND NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release) # Training is many times slower without optimization.
endif()

find_package(gradwire 0.1 REQUIRED OPTIONAL_COMPONENTS mpi)

add_executable(c_round_trip c_round_trip.c)
target_link_libraries(c_round_trip PRIVATE gradwire::gradwire)
# The library is C++, so a C program is linked with the C++ runtime.
set_target_properties(c_round_trip PROPERTIES LINKER_LANGUAGE CXX)

add_executable(cpp_round_trip cpp_round_trip.cc)
target_link_libraries(cpp_round_trip PRIVATE gradwire::gradwire)

if(TARGET gradwire::mpi) # where gradwire was built with MPI
  add_executable(mpi_average mpi_average.cc)
  target_link_libraries(mpi_average PRIVATE gradwire::mpi)

  file(GLOB mpi_train_sources CONFIGURE_DEPENDS mpi_train/*.cc)
  add_executable(mpi_train ${mpi_train_sources})
  target_link_libraries(mpi_train PRIVATE gradwire::mpi)
  set_target_properties(mpi_train PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0)
  if(DEFAULT_DATA) # This folder replaces Debian's as the default of --data.
    target_compile_definitions(mpi_train PRIVATE DEFAULT_DATA="${DEFAULT_DATA}")
  endif()
  find_package(ZLIB) # Without it, the data set's .gz files must be unpacked first.
  if(ZLIB_FOUND)
    target_link_libraries(mpi_train PRIVATE ZLIB::ZLIB)
  else()
    target_compile_definitions(mpi_train PRIVATE WITHOUT_ZLIB)
  endif()
else()
  message(STATUS "gradwire::mpi was not found; mpi_average and mpi_train are left out")
endif()
