# Builds against an installed gradwire, and the LibTorch in pip's torch or a downloaded one:
#   cmake -S . -B build -DCMAKE_PREFIX_PATH=PREFIX -DLIBTORCH=FOLDER && cmake --build build
cmake_minimum_required(VERSION 3.24)
project(gradwire_libtorch_example LANGUAGES CXX)

if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

find_package(gradwire 0.1 REQUIRED COMPONENTS mpi)
find_package(ZLIB REQUIRED)

set(LIBTORCH "" CACHE PATH "LibTorch's folder; by default the active Python's package torch")
if(NOT LIBTORCH)
  find_package(Python3 COMPONENTS Interpreter)
  execute_process(COMMAND "${Python3_EXECUTABLE}" -c "import torch; print(torch.__path__[0], end='')"
                  OUTPUT_VARIABLE LIBTORCH ERROR_QUIET)
endif()
if(NOT EXISTS "${LIBTORCH}/lib/libtorch.so")
  message(FATAL_ERROR "LibTorch was not found. Pass -DLIBTORCH=FOLDER, where FOLDER has "
                      "lib/libtorch.so, or activate an environment with torch and add --fresh.")
endif()

# This replaces find_package(Torch), which demands a CUDA toolkit for a CUDA build of LibTorch.
# No symbol of libtorch.so is used, but it loads the CUDA backend, so the linker must keep it.
add_library(libtorch INTERFACE)
target_include_directories(libtorch SYSTEM INTERFACE
  "${LIBTORCH}/include" "${LIBTORCH}/include/torch/csrc/api/include")
target_link_libraries(libtorch INTERFACE
  -Wl,--push-state,--no-as-needed "${LIBTORCH}/lib/libtorch.so" -Wl,--pop-state
  "${LIBTORCH}/lib/libtorch_cpu.so" "${LIBTORCH}/lib/libc10.so")

# The program is one translation unit, because each one with LibTorch takes long to compile.
add_executable(train_vgg main.cc)
target_link_libraries(train_vgg PRIVATE gradwire::mpi libtorch ZLIB::ZLIB)
