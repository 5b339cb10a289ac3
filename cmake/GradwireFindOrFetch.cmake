# gradwire_dependency(NAME ...) defines the target gradwire_deps::NAME from the first of:
#   1. the source folder FETCHCONTENT_SOURCE_DIR_<NAME>, if that is set;
#   2. the package of the active conda environment or the system, unless GRADWIRE_SYSTEM_PACKAGES
#      is off;
#   3. the pinned release, unless FETCHCONTENT_FULLY_DISCONNECTED is on.
# gradwire_require_dependencies() then reports all that are missing in one error. FetchContent
# cannot do that, because it stops at the first failed download.
#
# To find the system's package:
#   TARGET t [VERSION v]   the target of find_package(NAME v CONFIG), or else
#   HEADER h [LIBRARY l]   a header and a library
#   DEBIAN p..., RPM p...  the package names for the error message
# To build it from source:
#   URL u, SHA256 s        an archive with one top-level folder
#   INCLUDE folder...      include folders; one of them must contain HEADER
#   SOURCES pattern...     sources of a static library; none if it is header-only
#   DEFINES d...           definitions for the sources and their users
#   SUBPROJECT t           instead of SOURCES: run its own CMake build, and use this target
#   SETTINGS name=value... variables for that build

option(GRADWIRE_SYSTEM_PACKAGES "Prefer installed libraries to pinned releases" ON)

if(GRADWIRE_SYSTEM_PACKAGES AND PROJECT_IS_TOP_LEVEL AND NOT CMAKE_CROSSCOMPILING
   AND IS_DIRECTORY "$ENV{CONDA_PREFIX}")
  list(APPEND CMAKE_PREFIX_PATH "$ENV{CONDA_PREFIX}")
  # The loader does not search the environment, so installed files must remember its libraries.
  if(NOT DEFINED CMAKE_INSTALL_RPATH_USE_LINK_PATH)
    set(CMAKE_INSTALL_RPATH_USE_LINK_PATH ON)
  endif()
endif()

function(gradwire_dependency name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "TARGET;VERSION;HEADER;LIBRARY;URL;SHA256;SUBPROJECT"
                        "DEBIAN;RPM;INCLUDE;SOURCES;DEFINES;SETTINGS")
  string(TOUPPER ${name} upper)
  set(target gradwire_deps::${name})
  add_library(${target} INTERFACE IMPORTED)
  set(source "${FETCHCONTENT_SOURCE_DIR_${upper}}")

  if(NOT source AND GRADWIRE_SYSTEM_PACKAGES)
    if(arg_TARGET)
      if(NOT TARGET ${arg_TARGET})
        find_package(${name} ${arg_VERSION} CONFIG QUIET)
      endif()
      if(TARGET ${arg_TARGET})
        target_link_libraries(${target} INTERFACE ${arg_TARGET})
        return()
      endif()
    else()
      find_path(GRADWIRE_${upper}_INCLUDE_DIR ${arg_HEADER})
      if(arg_LIBRARY)
        find_library(GRADWIRE_${upper}_LIBRARY ${arg_LIBRARY})
      endif()
      if(GRADWIRE_${upper}_INCLUDE_DIR AND (GRADWIRE_${upper}_LIBRARY OR NOT arg_LIBRARY))
        target_include_directories(${target} INTERFACE ${GRADWIRE_${upper}_INCLUDE_DIR})
        target_link_libraries(${target} INTERFACE ${GRADWIRE_${upper}_LIBRARY})
        return()
      endif()
    endif()
  endif()

  if(NOT source)
    gradwire_download(${name} ${arg_URL} ${arg_SHA256} source problem)
  endif()
  if(NOT source)
    if(arg_VERSION)
      string(APPEND upper " ${arg_VERSION} or later")
    endif()
    set_property(GLOBAL APPEND_STRING PROPERTY gradwire_missing "  ${upper}: ${problem}\n")
    set_property(GLOBAL APPEND PROPERTY gradwire_missing_debian ${arg_DEBIAN})
    set_property(GLOBAL APPEND PROPERTY gradwire_missing_rpm ${arg_RPM})
    return()
  endif()

  get_filename_component(source ${source} ABSOLUTE)
  list(TRANSFORM arg_INCLUDE PREPEND ${source}/)
  list(TRANSFORM arg_INCLUDE APPEND /${arg_HEADER} OUTPUT_VARIABLE candidates)
  file(GLOB header ${candidates})
  if(NOT header)
    message(FATAL_ERROR "${source} is not the source of ${name}: ${arg_HEADER} is missing")
  endif()
  target_include_directories(${target} INTERFACE ${arg_INCLUDE})
  target_compile_definitions(${target} INTERFACE ${arg_DEFINES})
  if(arg_SOURCES)
    list(TRANSFORM arg_SOURCES PREPEND ${source}/)
    file(GLOB sources ${arg_SOURCES})
    set(library gradwire_deps_${name})
    add_library(${library} STATIC EXCLUDE_FROM_ALL ${sources})
    set_target_properties(${library} PROPERTIES POSITION_INDEPENDENT_CODE ON UNITY_BUILD OFF)
    target_include_directories(${library} PRIVATE ${arg_INCLUDE})
    target_compile_definitions(${library} PRIVATE ${arg_DEFINES})
    target_link_libraries(${target} INTERFACE ${library})
  elseif(arg_SUBPROJECT)
    foreach(setting IN LISTS arg_SETTINGS ITEMS BUILD_SHARED_LIBS=OFF CMAKE_UNITY_BUILD=OFF
            CMAKE_POSITION_INDEPENDENT_CODE=ON CMAKE_POLICY_DEFAULT_CMP0077=NEW)
      string(REGEX MATCH "^([^=]+)=(.*)$" setting "${setting}")
      set(${CMAKE_MATCH_1} "${CMAKE_MATCH_2}")
    endforeach()
    add_subdirectory(${source} _deps/${name}-build EXCLUDE_FROM_ALL)
    target_link_libraries(${target} INTERFACE ${arg_SUBPROJECT})
  endif()
endfunction()

# Sets source_variable to the unpacked release, or problem_variable to the reason why not.
function(gradwire_download name url sha256 source_variable problem_variable)
  string(SUBSTRING ${sha256} 0 12 pin)
  set(folder ${CMAKE_CURRENT_BINARY_DIR}/_deps/${name}-${pin})
  if(NOT EXISTS ${folder})
    if(FETCHCONTENT_FULLY_DISCONNECTED)
      set(${problem_variable} "downloads are disabled (${url})" PARENT_SCOPE)
      return()
    endif()
    message(STATUS "Downloading ${url}")
    file(DOWNLOAD ${url} ${folder}.archive STATUS status TLS_VERIFY ON INACTIVITY_TIMEOUT 30
         TIMEOUT 180)
    list(POP_FRONT status code)
    if(NOT code EQUAL 0)
      set(${problem_variable} "cannot download ${url}: ${status}" PARENT_SCOPE)
      return()
    endif()
    file(SHA256 ${folder}.archive found)
    if(NOT found STREQUAL sha256)
      set(${problem_variable} "${url} has SHA-256 ${found}, expected ${sha256}" PARENT_SCOPE)
      return()
    endif()
    # Renamed last, so that an interrupted run leaves nothing that looks complete.
    file(ARCHIVE_EXTRACT INPUT ${folder}.archive DESTINATION ${folder}.partial)
    file(GLOB top ${folder}.partial/*)
    file(RENAME ${top} ${folder})
    file(REMOVE_RECURSE ${folder}.archive ${folder}.partial)
  endif()
  set(${source_variable} ${folder} PARENT_SCOPE)
endfunction()

function(gradwire_require_dependencies)
  get_property(missing GLOBAL PROPERTY gradwire_missing)
  get_property(debian GLOBAL PROPERTY gradwire_missing_debian)
  get_property(rpm GLOBAL PROPERTY gradwire_missing_rpm)
  if(missing)
    list(JOIN debian " " debian)
    list(JOIN rpm " " rpm)
    message(FATAL_ERROR
      "gradwire needs libraries that are not installed and could not be downloaded:\n${missing}"
      "Without root, or if the system's are too old, use a conda environment:\n"
      "  conda env create -f environment.yml && conda activate gradwire\n"
      "With root, on Debian and Ubuntu, or in the RHEL family with CRB and EPEL:\n"
      "  sudo apt-get install ${debian}\n  sudo dnf install ${rpm}\n"
      "Or unpack the releases and pass -DFETCHCONTENT_SOURCE_DIR_<NAME>=<folder> for each.")
  endif()
endfunction()
