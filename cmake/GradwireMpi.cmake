# The component `mpi` (target gradwire::mpi, headers mpi.h, averager.h and libtorch.h) and its
# tests. GRADWIRE_MPI=AUTO builds it where MPI for C++ is found; ON demands MPI; OFF leaves it out.

if(NOT GRADWIRE_MPI)
  return()
endif()
if(GRADWIRE_MPI STREQUAL "AUTO")
  find_package(MPI QUIET COMPONENTS CXX)
else()
  find_package(MPI REQUIRED COMPONENTS CXX)
endif()
if(GRADWIRE_TESTS AND NOT (MPI_CXX_FOUND AND MPIEXEC_EXECUTABLE))
  # CTest lists this test as skipped, which .ci/run does not accept.
  add_test(NAME mpi_tests_need_MPI
           COMMAND sh -c "echo needs MPI; [ \"$GRADWIRE_TEST_STRICT\" = 1 ] || exit 77; exit 1")
  set_tests_properties(mpi_tests_need_MPI PROPERTIES SKIP_RETURN_CODE 77)
endif()
if(NOT MPI_CXX_FOUND)
  message(STATUS "MPI was not found; gradwire::mpi is left out")
  return()
endif()

file(GLOB_RECURSE gradwire_mpi_sources CONFIGURE_DEPENDS src/mpi/*.cc)
add_library(gradwire_mpi ${gradwire_mpi_sources})
add_library(gradwire::mpi ALIAS gradwire_mpi)
set_target_properties(
  gradwire_mpi
  PROPERTIES EXPORT_NAME mpi
             POSITION_INDEPENDENT_CODE ON
             VERSION ${PROJECT_VERSION}
             SOVERSION ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR})
# MPI's C++ bindings, long removed from the standard, are not used.
target_compile_definitions(gradwire_mpi PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
target_link_libraries(
  gradwire_mpi
  PRIVATE $<BUILD_INTERFACE:gradwire_internal> ${CMAKE_DL_LIBS}
  PUBLIC gradwire::gradwire MPI::MPI_CXX)
gradwire_warnings(gradwire_mpi)
add_dependencies(gradwire_product gradwire_mpi) # what is installed with it must be there

# --- tests: one executable, run with 1 to 12 ranks ---------------------------------------------

if(NOT GRADWIRE_TESTS OR NOT MPIEXEC_EXECUTABLE)
  return()
endif()
file(GLOB gradwire_mpi_test_sources CONFIGURE_DEPENDS tests/mpi/*.cc)
add_executable(mpi_test ${gradwire_mpi_test_sources})
set_target_properties(mpi_test PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/tests)
target_include_directories(mpi_test PRIVATE tests/cpp)
target_compile_definitions(mpi_test PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
target_link_libraries(mpi_test PRIVATE gradwire::mpi gradwire_internal GTest::gmock GTest::gtest
                                       gradwire_tensor_maker ${CMAKE_DL_LIBS})
gradwire_warnings(mpi_test)
gradwire_precede_conda_mpi(mpi_test)
target_compile_options(mpi_test PRIVATE $<$<CONFIG:Release>:-Og>)
target_compile_definitions(mpi_test PRIVATE XXH_NO_INLINE_HINTS=1) # -Og rejects them
set(gradwire_averager_test_sources ${gradwire_mpi_test_sources})
list(FILTER gradwire_averager_test_sources INCLUDE REGEX "/(algorithms_test|averager[^/]*|interposed|main)\\.cc$")
# The tests of the averager and the algorithms under ThreadSanitizer, for scripts/test_tsan.sh. The
# averager's thread shares the rest of the library with no other, so that stays uninstrumented.
if(NOT GRADWIRE_SANITIZE)
  add_executable(mpi_tsan_test EXCLUDE_FROM_ALL ${gradwire_mpi_sources}
                                                ${gradwire_averager_test_sources})
  set_target_properties(mpi_tsan_test PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/tests)
  target_include_directories(mpi_tsan_test PRIVATE tests/cpp)
  target_compile_definitions(mpi_tsan_test PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX
                                                   XXH_NO_INLINE_HINTS=1)
  target_compile_options(mpi_tsan_test PRIVATE -fsanitize=thread -Og -g1)
  target_link_options(mpi_tsan_test PRIVATE -fsanitize=thread)
  target_link_libraries(mpi_tsan_test PRIVATE gradwire::gradwire gradwire_internal MPI::MPI_CXX
                                              gradwire_tensor_maker
                                              GTest::gmock GTest::gtest ${CMAKE_DL_LIBS})
endif()
# The same under Debian's MPICH, for scripts/test_mpich.sh. The rest of the library calls no MPI.
find_path(GRADWIRE_MPICH_INCLUDE_DIR mpich/mpi.h)
find_library(GRADWIRE_MPICH_LIBRARY mpich)
mark_as_advanced(GRADWIRE_MPICH_INCLUDE_DIR GRADWIRE_MPICH_LIBRARY)
if(GRADWIRE_MPICH_INCLUDE_DIR AND GRADWIRE_MPICH_LIBRARY)
  add_executable(mpi_mpich_test EXCLUDE_FROM_ALL ${gradwire_mpi_sources}
                                                 ${gradwire_averager_test_sources})
  set_target_properties(mpi_mpich_test PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/tests
                                                  EXPORT_COMPILE_COMMANDS OFF)
  target_include_directories(mpi_mpich_test PRIVATE tests/cpp)
  target_include_directories(mpi_mpich_test SYSTEM PRIVATE ${GRADWIRE_MPICH_INCLUDE_DIR}/mpich)
  target_compile_definitions(mpi_mpich_test PRIVATE MPICH_SKIP_MPICXX XXH_NO_INLINE_HINTS=1)
  target_compile_options(mpi_mpich_test PRIVATE -Og)
  target_link_libraries(mpi_mpich_test PRIVATE gradwire::gradwire gradwire_internal GTest::gmock
                                               gradwire_tensor_maker GTest::gtest
                                               ${GRADWIRE_MPICH_LIBRARY} ${CMAKE_DL_LIBS})
endif()
# Open MPI: tests may run as root, on fewer cores than ranks, without a network. It leaks by
# design, which LeakSanitizer would report.
set(gradwire_mpi_environment
    OMPI_ALLOW_RUN_AS_ROOT=1
    OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
    OMPI_MCA_rmaps_base_oversubscribe=1
    PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe # the same for release 5
    OMPI_MCA_mpi_yield_when_idle=1
    OMPI_MCA_pml=ob1 # probing for fabrics takes longer than some tests
    OMPI_MCA_mca_base_param_files=${PROJECT_SOURCE_DIR}/tests/mpi/parameters.conf
    OMPI_MCA_btl_vader_single_copy_mechanism=none # needs a right that containers may lack
    OMPI_MCA_btl_base_warn_component_unused=0
    ASAN_OPTIONS=detect_leaks=0)
foreach(ranks 1 2 3 4 12)
  add_test(NAME mpi_test_${ranks}
           COMMAND ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${ranks} ${MPIEXEC_PREFLAGS}
                   $<TARGET_FILE:mpi_test> ${MPIEXEC_POSTFLAGS} --gtest_brief=1)
  set_tests_properties(
    mpi_test_${ranks} PROPERTIES TIMEOUT 300 RUN_SERIAL ON
                                 ENVIRONMENT "${gradwire_mpi_environment}")
endforeach()
foreach(ranks 5 6 7 8)
  add_test(NAME mpi_test_algorithms_${ranks}
           COMMAND ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${ranks} ${MPIEXEC_PREFLAGS}
                   $<TARGET_FILE:mpi_test> ${MPIEXEC_POSTFLAGS} --gtest_brief=1
                   --gtest_filter=Algorithms.GiveTheSameBits*)
  set_tests_properties(
    mpi_test_algorithms_${ranks} PROPERTIES TIMEOUT 300 RUN_SERIAL ON LABELS slow
                                            ENVIRONMENT "${gradwire_mpi_environment}")
endforeach()
add_test(NAME mpi_test_serialized
         COMMAND ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} 2 ${MPIEXEC_PREFLAGS}
                 $<TARGET_FILE:mpi_test> ${MPIEXEC_POSTFLAGS} --serialized
                 --gtest_filter=AveragerOverlap.*)
set_tests_properties(mpi_test_serialized PROPERTIES TIMEOUT 300 RUN_SERIAL ON
                                                    ENVIRONMENT "${gradwire_mpi_environment}")
set_tests_properties(mpi_test_3 mpi_test_4 PROPERTIES LABELS slow)
set_tests_properties(mpi_test_12 PROPERTIES LABELS exhaustive TIMEOUT 1800)
