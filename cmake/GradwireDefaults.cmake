# Build type, warnings and sanitizers for the whole build. No -march anywhere: the SIMD targets
# are chosen at run time, and a global flag would break that dispatch.

if(PROJECT_IS_TOP_LEVEL)
  get_property(gradwire_multi_config GLOBAL PROPERTY GENERATOR_IS_MULTI_CONFIG)
  if(NOT CMAKE_BUILD_TYPE AND NOT gradwire_multi_config)
    set(CMAKE_BUILD_TYPE Release CACHE STRING "Build type" FORCE)
  endif()
  set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
  find_program(GRADWIRE_CCACHE ccache)
  if(GRADWIRE_CCACHE AND NOT DEFINED CMAKE_CXX_COMPILER_LAUNCHER)
    set(CMAKE_CXX_COMPILER_LAUNCHER ${GRADWIRE_CCACHE})
    set(CMAKE_C_COMPILER_LAUNCHER ${GRADWIRE_CCACHE})
  endif()
endif()
if(SKBUILD AND PROJECT_IS_TOP_LEVEL)
  set(BUILD_SHARED_LIBS OFF) # A wheel does not install the library, so its programs must contain it.
endif()
set(gradwire_oldest_GNU 11)
set(gradwire_oldest_Clang 16)
if(CMAKE_CXX_COMPILER_VERSION VERSION_LESS "${gradwire_oldest_${CMAKE_CXX_COMPILER_ID}}")
  message(FATAL_ERROR
    "gradwire needs GCC 11, Clang 16 or a later release, but ${CMAKE_CXX_COMPILER} is "
    "${CMAKE_CXX_COMPILER_VERSION}. Name a newer one in CC and CXX, or install the wheel.")
endif()
set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)
set(CMAKE_UNITY_BUILD_BATCH_SIZE 36) # for targets that are not grouped by folder

# These options follow those of a parent project or of CXXFLAGS, and apply only to this folder.
if(CMAKE_CXX_COMPILER_ID MATCHES "GNU|Clang")
  # The codec relies on inlining and on the vectorizer, which GCC hardly runs below -O3. It is a
  # hundred times slower without a build type, which is how many parent projects are configured.
  set(gradwire_needs_optimization "$<NOT:$<CONFIG:Debug>>")
  if(PROJECT_IS_TOP_LEVEL)
    set(gradwire_needs_optimization "$<NOT:$<CONFIG:Debug,Release>>")
  endif()
  add_compile_options("$<${gradwire_needs_optimization}:-O3;-DNDEBUG>")
  # -ffast-math and its parts would remove the checks for NaN, and change the bits of sums.
  string(TOUPPER "CMAKE_CXX_FLAGS_${CMAKE_BUILD_TYPE}" gradwire_type_flags)
  if(NOT PROJECT_IS_TOP_LEVEL OR "${CMAKE_CXX_FLAGS} ${${gradwire_type_flags}}" MATCHES
                                 "fast|math|signed-zeros|no-honor")
    add_compile_options(-fno-fast-math)
  endif()
endif()

# GCC spends up to a tenth of a large unit's time on garbage collection, so CI gives it a larger heap.
# The size must not follow the machine, or each node that shares a build folder would compile it anew.
set(CI_GCC_HEAP_KIB "$ENV{CI_GCC_HEAP_KIB}" CACHE STRING "GCC's minimum heap in CI")
mark_as_advanced(CI_GCC_HEAP_KIB)
if(CI_GCC_HEAP_KIB AND CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  add_compile_options($<$<COMPILE_LANGUAGE:CXX>:--param=ggc-min-heapsize=${CI_GCC_HEAP_KIB}>)
endif()

# Assertions contain __FILE__. With the checkout's path in it, ccache would miss in every new clone.
set(gradwire_relative_paths
    "$<$<CXX_COMPILER_ID:GNU,Clang>:-fmacro-prefix-map=${PROJECT_SOURCE_DIR}/=>")
add_compile_options("$<$<CONFIG:Debug>:${gradwire_relative_paths}>")

if(GRADWIRE_SANITIZE)
  add_compile_definitions(GRADWIRE_NO_FLATTEN)
  add_compile_options(-fsanitize=${GRADWIRE_SANITIZE} -fno-omit-frame-pointer)
  add_link_options(-fsanitize=${GRADWIRE_SANITIZE})
  if(GRADWIRE_SANITIZE MATCHES "undefined")
    add_compile_options(-fno-sanitize-recover=all)
    # What GCC takes longest to compile. AddressSanitizer finds most of it as well, `make fuzz` all.
    add_compile_options(
      $<$<CXX_COMPILER_ID:GNU>:-fno-sanitize=null,object-size,vptr,alignment>)
  endif()
endif()

# Warnings for our own targets only, so that nanobind's sources keep theirs.
function(gradwire_warnings target)
  if(NOT CMAKE_CXX_COMPILER_ID MATCHES "GNU|Clang")
    return()
  endif()
  target_compile_options(
    ${target}
    PRIVATE -Wall
            -Wextra
            -Wpedantic
            -Wshadow
            -Wconversion
            -Wno-sign-conversion # byte and bit arithmetic; clang adds it to -Wconversion, GCC not
            $<$<COMPILE_LANGUAGE:CXX>:-Wnon-virtual-dtor>
            $<$<COMPILE_LANGUAGE:CXX>:-Woverloaded-virtual>
            $<$<COMPILE_LANG_AND_ID:CXX,Clang>:-Wthread-safety>
            $<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-restrict> # false on std::string + in GCC 12
            # False in GCC 12 on copies of std::variant at -O3, and on the sanitizers' branches.
            $<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-maybe-uninitialized>
            # In a unity build all sources are headers to it.
            $<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-subobject-linkage>
  )
  if(GRADWIRE_WERROR)
    foreach(language C CXX)
      set_property(TARGET ${target} PROPERTY ${language}_COMPILER_LAUNCHER sh
                   ${CMAKE_CURRENT_FUNCTION_LIST_DIR}/fail_on_warning.sh
                   ${CMAKE_${language}_COMPILER_LAUNCHER})
    endforeach()
  endif()
endfunction()

# With CMAKE_UNITY_BUILD (every preset but `dev`), each folder directly below src/ is one translation
# unit, subfolders included. Parsing headers and instantiating the same templates again would
# otherwise take most of the build time. File-local names must be unique within a unit.
function(gradwire_group_by_folder target)
  # Folders that take less time to compile than their headers do share a unit.
  set(small_layers "base|delta|frame")
  set(small_methods "adaptive|auto|choco|gcomp|lgreco|mpd|optimus|policy|probcomp|sgc|sparseloco")
  set_target_properties(${target} PROPERTIES UNITY_BUILD_MODE GROUP)
  get_target_property(sources ${target} SOURCES)
  foreach(source IN LISTS sources)
    file(RELATIVE_PATH path ${CMAKE_CURRENT_SOURCE_DIR} ${source})
    # Separate: each other method, so that a new one meets no other's names, the predictors, which
    # would keep the other cores waiting, and the averager's part, which few programs link.
    string(REGEX MATCH "^[^/]+/(methods/(experimental/)?[^/]+/|stages/predict/|training/host/|[^/]+/)?" folder ${path})
    string(REGEX REPLACE "^src/(${small_layers})/$" "src/base/" folder ${folder})
    string(REGEX REPLACE "^src/store/$" "src/feedback/" folder ${folder})
    string(REGEX REPLACE "^src/methods/(experimental/)?(${small_methods})/$" "src/methods/" folder ${folder})
    string(MAKE_C_IDENTIFIER "${folder}" group)
    set_source_files_properties(${source} PROPERTIES UNITY_GROUP ${group})
  endforeach()
endfunction()
