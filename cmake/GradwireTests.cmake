# Every tests/cpp/*_test.cc (at any depth) is part of the GoogleTest executable
# <build>/tests/gradwire_tests. The tests may include the headers of
# src/. GRADWIRE_TESTS_ONLY is a regular expression of paths that leaves out all others.
# They run from the root of the checkout, whose path would keep ccache from reusing their objects.

add_compile_options(${gradwire_relative_paths})

file(GLOB_RECURSE gradwire_test_sources CONFIGURE_DEPENDS tests/cpp/*_test.cc)
if(GRADWIRE_TESTS_ONLY)
  list(FILTER gradwire_test_sources INCLUDE REGEX "${GRADWIRE_TESTS_ONLY}")
endif()
if(NOT GRADWIRE_NCCL)
  list(FILTER gradwire_test_sources EXCLUDE REGEX "/tests/cpp/(transport|tcp|nccl)/")
endif()

if(TARGET gtest)
  target_compile_options(gtest PRIVATE -Wno-restrict) # false on std::string + in GCC 12
elseif(gradwire_conda_prefixes)
  # Conda's GoogleTest may need a newer libstdc++ than the compiler's. It loads its own.
  target_link_options(GTest::gtest INTERFACE LINKER:--allow-shlib-undefined)
endif()

add_library(gradwire_tensor_maker STATIC tests/cpp/support/tensor_maker.cc)
target_include_directories(gradwire_tensor_maker PRIVATE tests/cpp)
target_link_libraries(gradwire_tensor_maker PRIVATE gradwire::gradwire gradwire_internal
                                                    GTest::gtest)
target_compile_options(gradwire_tensor_maker PRIVATE -O2 -ffp-contract=off -fno-sanitize=all)
gradwire_warnings(gradwire_tensor_maker)

# The test cases are an archive, so that a sanitizer's build can take that of the release build
# instead of compiling them again. The tests' own stack buffers and inlined code then go unchecked.
set(GRADWIRE_TEST_CASES "" CACHE FILEPATH "libgradwire_test_cases.a of another build, to link instead")
if(GRADWIRE_TEST_CASES)
  add_library(gradwire_test_cases STATIC IMPORTED)
  cmake_path(ABSOLUTE_PATH GRADWIRE_TEST_CASES OUTPUT_VARIABLE gradwire_test_archive)
  set_target_properties(gradwire_test_cases PROPERTIES IMPORTED_LOCATION ${gradwire_test_archive})
else()
  add_library(gradwire_test_cases STATIC ${gradwire_test_sources})
  target_include_directories(gradwire_test_cases PRIVATE tests/cpp testbed/cpp testbed)
  target_compile_definitions(gradwire_test_cases PRIVATE GRADWIRE_TESTS_DIR="tests"
                                                         GRADWIRE_VERSION="${PROJECT_VERSION}")
  target_link_libraries(gradwire_test_cases PRIVATE gradwire::gradwire gradwire_internal GTest::gmock)
  gradwire_warnings(gradwire_test_cases)
  # What is tested is the library; its tests need not be fast.
  target_compile_options(gradwire_test_cases PRIVATE -Og)
  target_compile_definitions(gradwire_test_cases PRIVATE XXH_NO_INLINE_HINTS=1) # -Og rejects them
  # GCC 12 sees overflows in vectors that grow from a known size; GCC 13 does not.
  target_compile_options(
    gradwire_test_cases PRIVATE $<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-array-bounds>
                                $<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-stringop-overflow>
                                $<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-stringop-overread>)
endif()

add_executable(gradwire_tests tests/cpp/support/allocations.cc tests/cpp/support/zstd_calls.cc)
target_link_options(gradwire_tests PRIVATE LINKER:--wrap=ZSTD_compress2)
set_target_properties(gradwire_tests PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/tests)
target_include_directories(gradwire_tests PRIVATE tests/cpp)
gradwire_warnings(gradwire_tests)
if(GRADWIRE_TEST_CASES)
  # The linker keeps the first copy of an inline function, which must be the instrumented one.
  foreach(part gradwire_codec gradwire_library gradwire_transport gradwire_tcp gradwire_nccl_parts)
    if(TARGET ${part})
      target_sources(gradwire_tests PRIVATE $<TARGET_OBJECTS:${part}>)
    endif()
  endforeach()
endif()
target_link_libraries(
  gradwire_tests
  PRIVATE $<LINK_LIBRARY:WHOLE_ARCHIVE,gradwire_test_cases> gradwire::gradwire GTest::gmock
          gradwire_deps::zstd GTest::gtest_main gradwire_tensor_maker gradwire_simt
          $<TARGET_NAME_IF_EXISTS:gradwire_network>)

# These cases take longest. They get the label `slow`, which `make test` leaves out.
set(gradwire_slow_cases
    Addition.OfAllHalfPatternsIsTheReferences
    ArchiveThreads.AllTensorsAtOnceAreThoseOneByOne
    ArchiveThreads.RefusedAmongOthersItLeavesNothingThatIsReadLater
    ArchiveThreads.TensorsAddedTogetherAreThoseAddedOneByOne
    ArchiveThreads.ThreadsChangeNoByteWhateverTheSizesOfTensors
    CodedBits.OfSymbolsThatAreMostlyZeroAreNearTheirEntropyToo
    DecodeAdd.IsTheSumOfEveryContent
    DeltaFrame.IsNeverLongerThanWithoutReference
    DeviceExchange.GivesTheHostsBitsInBothOrdersWhateverFits
    DeviceExchange.MeasuresFirstAndThenNeedsOneAttemptUntilTheValuesGrow
    DeltaGatherNodes.NeverPassOnWrongValuesAfterDamage
    Exchange.GivesTheReferencesBitsForPiecesOfSeveralChunks
    Feedback.GivesTheSameBitsForAnyDtypePiecesThreadsAndTarget
    GuardPages.EveryShortLength
    GuardPages.TensorsAndFrames
    HandedOver/TransportFault.AnyFlippedBitIsReported/*
    Hostile.EveryFlippedBitIs*
    Hostile.Random*
    IntegerArray.RandomBytesAreReadOrRefused
    Kernels.*ComesBackUnderAnyTaps
    Kernels.AllF16WordsComeBack
    Kernels.FittedTapsAreWithinTheFormatWhateverTheData
    Kinds/NcclLongJob.*
    Levels.MeetLloydsConditionsForEveryRow
    LossyConcurrency.ThreadsChangeNoBitWithAnyMethod
    LossySlices.SelectWhatTheWholeTensorWould
    LossyState.FeedbackOnBothSidesKeepsWhatIsMissingSmall
    LossyStream.EveryMethodGivesTheMeansAndStateOfABucketInMemory
    LowRankFeedback.AnErrorAgainstTheMeanOutputGrowsAndAgainstTheOwnItDoesNot
    LowRankFeedback.WhatIsDecodedAndWhatIsKeptAreAllGradients
    Memory.IsInputAndOutputAndSixteenMebibytes
    NcclHistoryConnection.RandomTrafficBudgetsSocketsAndThreadsGiveEveryByte
    NcclHistoryConnection.RecurringLossesCostLittleMoreThanNoHistory
    NodeRoutes.ChangeNoLossyMean
    NodeRoutes.GiveTheReferenceBitsWhateverTheLayoutWindowAndTiming
    NodeRoutes.NeverSendMoreBetweenNodesThanARing
    NodeRoutes.PayLatencyPerStepAndUseFewPeers
    NodeRoutes.SendWhatTheOrderRequiresOnTwoNodesOfFour
    PlanCacheTest.AnyDataRoundTripAfterAnyOther
    Ranks/AllReduce.GivesTheReferencesBitsForLargeBuckets/*
    RoundTrip.AnyOptions
    RoundTrip.SizesAroundEveryBorder
    RoundTrip.ThreadsDoNotChangeTheBytes
    Scaled.All*WordsComeBackInEveryMode
    Scaled.ShortRunsAtAnyPlaceComeBack
    Select.SampledTopKStaysInItsBand
    Sidco.DensityIsWithinAFifthOnMadeUpGradients
    Sketch.IsExactForAThousandRandomUnions
    Streaming.EveryFlippedBitIsNoticed
    StrongCoders.ShrinkTheDeltasOfWeightsAndSurviveALostPage
    Targets.EveryContentAtEveryLevel
    Targets.LargeTensors
    Targets.LossyExchanges
    Tcp.ARankThatEndsBeforeItHasConnectedIsNoticed
    Tcp.ARankWithAnotherSecretDoesNotGetIn
    Tcp.DamageOrABreakAnywhereIsAnErrorOnBothRanks
    Tcp.LosingOneOfSeveralSocketsIsAnErrorOnBothRanks
    TcpProcesses.ThreadsAndMemoryDoNotGrowWithPeersOrSockets
    TcpTls.PlainTextAndForeignCertificatesDoNotGetIn
    TcpTls.SumsAreRightAndDamageIsRefused
    ThcMean.OfFourRanksErrsLittleOnLayersOfMixedScale
    TransportFailure.ConnectingToADeadListenerNamesItsAddress
    WorkerPool.ThreadsWorkOnlyWhileCoresAreSpare)
list(JOIN gradwire_slow_cases ":" gradwire_slow_filter)

# These repeat the same code many times to check a figure, so sanitizers leave them out.
set(gradwire_repetitive_cases
    Addition.OfAllHalfPatternsIsTheReferences
    Kinds/NcclLongJob.*/fsdp
    Kinds/NcclLongJob.*/lora
    Kinds/NcclLongJob.*/dpo
    LossyState.FeedbackOnBothSidesKeepsWhatIsMissingSmall
    LowRankFeedback.AnErrorAgainstTheMeanOutputGrowsAndAgainstTheOwnItDoesNot
    NcclHistoryConnection.RecurringLossesCostLittleMoreThanNoHistory
    NodeRoutes.NeverSendMoreBetweenNodesThanARing
    NodeRoutes.PayLatencyPerStepAndUseFewPeers
    Sketch.IsExactForAThousandRandomUnions)
set(gradwire_left_out "")
set(gradwire_slow_tier slow)
if(GRADWIRE_SANITIZE)
  # Of the slow cases, a plain run of CI repeats only these under the sanitizers. They feed damaged
  # input to a decoder, or watch the ends of its buffers.
  set(gradwire_damage_filter
      "Hostile.Random*:GuardPages.*:IntegerArray.RandomBytes*:*.*FlippedBitIs*")
  add_test(NAME gradwire_damage_tests COMMAND gradwire_tests --gtest_brief=1
                                              --gtest_filter=${gradwire_damage_filter})
  set_tests_properties(gradwire_damage_tests PROPERTIES LABELS slow TIMEOUT 1200
                       WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
  string(JOIN ":" gradwire_left_out ${gradwire_repetitive_cases} ${gradwire_damage_filter})
  set(gradwire_slow_tier exhaustive)
endif()

# A few shards: a process per case would spend longer on starting than on testing.
foreach(shard RANGE 3)
  add_test(NAME gradwire_tests_${shard}
           COMMAND gradwire_tests --gtest_brief=1 --gtest_filter=-${gradwire_slow_filter})
  add_test(NAME gradwire_slow_tests_${shard}
           COMMAND gradwire_tests --gtest_brief=1
                   --gtest_filter=${gradwire_slow_filter}-${gradwire_left_out})
  set_tests_properties(gradwire_slow_tests_${shard} PROPERTIES LABELS "${gradwire_slow_tier}")
  set_tests_properties(
    gradwire_tests_${shard} gradwire_slow_tests_${shard}
    PROPERTIES TIMEOUT 1200 WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR}
               ENVIRONMENT "GTEST_TOTAL_SHARDS=4;GTEST_SHARD_INDEX=${shard}")
endforeach()

# The transport, the plugin and their tests under ThreadSanitizer. Their codec shares nothing between
# threads, and stays uninstrumented, which saves building the library a second time.
if(GRADWIRE_NCCL AND NOT GRADWIRE_SANITIZE)
  file(GLOB gradwire_network_tests CONFIGURE_DEPENDS tests/cpp/transport/*.cc tests/cpp/tcp/*.cc
       tests/cpp/nccl/*.cc)
  add_executable(gradwire_tsan_tests EXCLUDE_FROM_ALL ${gradwire_transport_sources}
                 ${gradwire_tcp_sources} ${gradwire_network_sources} ${gradwire_network_tests})
  set_target_properties(gradwire_tsan_tests PROPERTIES RUNTIME_OUTPUT_DIRECTORY
                                                       ${CMAKE_BINARY_DIR}/tests)
  target_include_directories(gradwire_tsan_tests PRIVATE tests/cpp testbed/cpp)
  target_compile_definitions(
    gradwire_tsan_tests PRIVATE GRADWIRE_TESTS_DIR="tests" XXH_NO_INLINE_HINTS=1
                                GRADWIRE_VERSION="${PROJECT_VERSION}")
  target_compile_options(gradwire_tsan_tests PRIVATE -fsanitize=thread -Og -g1)
  target_link_options(gradwire_tsan_tests PRIVATE -fsanitize=thread)
  target_link_libraries(gradwire_tsan_tests PRIVATE gradwire::gradwire gradwire_internal GTest::gmock
                                                    GTest::gtest_main gradwire_deps::openssl)
endif()

# The simulated jobs are a library, because the tests themselves are barely optimized.
if(GRADWIRE_NCCL)
  file(GLOB gradwire_trace_sources CONFIGURE_DEPENDS testbed/cpp/traces/*.cc)
  add_library(gradwire_traces STATIC ${gradwire_trace_sources})
  target_include_directories(gradwire_traces PUBLIC testbed/cpp)
  target_link_libraries(gradwire_traces PUBLIC gradwire_network)
  target_compile_options(gradwire_traces PRIVATE -O3 -ffp-contract=off -fno-sanitize=all)
  gradwire_warnings(gradwire_traces)
  target_link_libraries(gradwire_tests PRIVATE gradwire_traces)

  add_executable(gradwire_bench_traces EXCLUDE_FROM_ALL bench/nccl/traces.cc)
  target_link_libraries(gradwire_bench_traces PRIVATE gradwire_traces)
  gradwire_warnings(gradwire_bench_traces)
endif()

# `make bench-gpu` installs these wheels.
set(gradwire_nvcomp ${PROJECT_SOURCE_DIR}/build/nvidia/nvidia/libnvcomp)
set(gradwire_cudart ${PROJECT_SOURCE_DIR}/build/nvcc/nvidia/cu13)
if(EXISTS ${gradwire_nvcomp})
  add_executable(gpu_kernels_bench EXCLUDE_FROM_ALL bench/gpu/kernels.cc)
  target_include_directories(gpu_kernels_bench SYSTEM PRIVATE ${gradwire_nvcomp}/include
                             ${gradwire_cudart}/include ${gradwire_nvcomp}/../cu13/include)
  target_link_libraries(
    gpu_kernels_bench PRIVATE gradwire::gradwire gradwire_internal
                              ${gradwire_nvcomp}/lib64/libnvcomp.so.6
                              ${gradwire_cudart}/lib/libcudart_static.a rt)
  gradwire_warnings(gpu_kernels_bench)
endif()

# The simulator replaces parts of the C library, as the sanitizers do, so they exclude each other.
if(GRADWIRE_NCCL AND NOT GRADWIRE_SANITIZE)
  file(GLOB gradwire_simulator_sources CONFIGURE_DEPENDS tests/simulator/*.cc)
  add_executable(gradwire_simulator ${gradwire_simulator_sources})
  set_target_properties(gradwire_simulator PROPERTIES RUNTIME_OUTPUT_DIRECTORY
                                                      ${CMAKE_BINARY_DIR}/tests)
  set_source_files_properties(tests/simulator/system_calls.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION
                                                                         ON)
  target_compile_options(gradwire_simulator PRIVATE -O2)
  target_link_libraries(gradwire_simulator PRIVATE gradwire_network)
  gradwire_warnings(gradwire_simulator)
  add_test(NAME gradwire_simulator_quick COMMAND gradwire_simulator 0 300 faults)
  add_test(NAME gradwire_simulator_time COMMAND gradwire_simulator 0 40 programs)
  add_test(NAME gradwire_simulator_nodes COMMAND gradwire_simulator 0 3 nodes)
  add_test(NAME gradwire_simulator_late_peers COMMAND gradwire_simulator 0 16 late)
  add_test(NAME gradwire_simulator_changes COMMAND gradwire_simulator 1 3 changes)
  # In this seed a root posts a later receive while it waits for a late peer.
  add_test(NAME gradwire_simulator_later_receive COMMAND gradwire_simulator 15637 1 programs)
  # In this seed a receiver stops reading while the link is first measured.
  add_test(NAME gradwire_simulator_paused_receiver COMMAND gradwire_simulator 19733 1 programs)
  # In this seed a root with much credit exits while its peer is late for a small broadcast.
  add_test(NAME gradwire_simulator_exit_with_credit COMMAND gradwire_simulator 4192 1 programs)
endif()

# Under emulation these seeds would take hours.
if(TARGET gradwire_simulator AND NOT CMAKE_CROSSCOMPILING)
  add_test(NAME gradwire_simulator_slow COMMAND gradwire_simulator 300 5700 faults)
  add_test(NAME gradwire_simulator_time_slow COMMAND gradwire_simulator 40 460 programs)
  add_test(NAME gradwire_simulator_nodes_slow COMMAND gradwire_simulator 3 37 nodes)
  add_test(NAME gradwire_simulator_changes_slow COMMAND gradwire_simulator 4 10 changes)
  add_test(NAME gradwire_simulator_steady_slow COMMAND gradwire_simulator 0 10 steady)
  set_tests_properties(gradwire_simulator_slow gradwire_simulator_time_slow
                       gradwire_simulator_nodes_slow gradwire_simulator_changes_slow
                       gradwire_simulator_steady_slow PROPERTIES LABELS slow TIMEOUT 1200)
  add_test(NAME gradwire_simulator_more COMMAND gradwire_simulator 6000 21000 faults)
  add_test(NAME gradwire_simulator_time_more COMMAND gradwire_simulator 500 1000 programs)
  add_test(NAME gradwire_simulator_nodes_more COMMAND gradwire_simulator 40 110 nodes)
  add_test(NAME gradwire_simulator_changes_more COMMAND gradwire_simulator 14 26 changes)
  # The bound on the mean speed applies to these 32 seeds together.
  add_test(NAME gradwire_simulator_steady_more COMMAND gradwire_simulator 0 32 steady)
  set_tests_properties(gradwire_simulator_more gradwire_simulator_time_more
                       gradwire_simulator_nodes_more gradwire_simulator_changes_more
                       gradwire_simulator_steady_more PROPERTIES LABELS exhaustive TIMEOUT 1200)
endif()
