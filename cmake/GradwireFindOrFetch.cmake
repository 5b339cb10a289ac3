# gradwire_dependency(NAME ...) defines the target gradwire_deps::NAME from the first of:
#   1. the source folder FETCHCONTENT_SOURCE_DIR_<NAME>, if that is set;
#   2. the package of the system, or else of a conda environment (see GradwireConda.cmake), unless
#      GRADWIRE_SYSTEM_PACKAGES is off;
#   3. the pinned release, unless FETCHCONTENT_FULLY_DISCONNECTED is on.
# gradwire_require_dependencies() then reports all that are missing in one error. FetchContent
# cannot do that, because it stops at the first failed download.
#
# To find the system's package:
#   TARGET t [VERSION v]   the target of find_package(NAME v CONFIG), or else
#   HEADER h [LIBRARY l]   a header and a library
#   CONDA pattern...       its files in a conda environment, if it has more than HEADER
#   DEBIAN p..., RPM p...  the package names for the error message
# To build it from source:
#   URL u, SHA256 s        an archive with one top-level folder, if one can be used
#   INCLUDE folder...      include folders; one of them must contain HEADER
#   SOURCES pattern...     sources of a static library; none if it is header-only
#   DEFINES d...           definitions for the sources and their users
#   SUBPROJECT t           instead of SOURCES: run its own CMake build, and use this target
#   SETTINGS name=value... variables for that build

option(GRADWIRE_SYSTEM_PACKAGES "Prefer installed libraries to pinned releases" ON)

include(GradwireConda)

# The next two functions read the variables of gradwire_dependency(). If they find the package, they
# attach it to `target` and set `is_found`.
function(gradwire_find_installed)
  # A folder that an earlier run has found may be gone. Conda's links are made anew in each run.
  foreach(cached GRADWIRE_${upper}_INCLUDE_DIR GRADWIRE_${upper}_LIBRARY ${name}_DIR)
    string(FIND "${${cached}}" "${PROJECT_BINARY_DIR}/_deps/conda/" position)
    if(NOT EXISTS "${${cached}}" OR position EQUAL 0)
      unset(${cached} CACHE)
    endif()
  endforeach()
  # CMake would otherwise search an environment because its programs are on PATH.
  list(APPEND CMAKE_IGNORE_PREFIX_PATH ${gradwire_conda_prefixes})

  if(arg_TARGET)
    # The targets of a subproject would clash with those of an incomplete package, such as
    # GoogleTest without GoogleMock.
    find_path(gradwire_header_folder ${arg_HEADER} NO_CACHE)
    if(NOT TARGET ${arg_TARGET} AND (gradwire_header_folder OR ${name}_DIR OR NOT arg_SUBPROJECT))
      find_package(${name} ${arg_VERSION} CONFIG QUIET)
    endif()
    if(TARGET ${arg_TARGET})
      target_link_libraries(${target} INTERFACE ${arg_TARGET})
      set(is_found ON PARENT_SCOPE)
    endif()
    return()
  endif()
  find_path(GRADWIRE_${upper}_INCLUDE_DIR ${arg_HEADER})
  if(arg_LIBRARY AND GRADWIRE_${upper}_INCLUDE_DIR)
    find_library(GRADWIRE_${upper}_LIBRARY ${arg_LIBRARY})
  endif()
  if(GRADWIRE_${upper}_INCLUDE_DIR AND (GRADWIRE_${upper}_LIBRARY OR NOT arg_LIBRARY))
    target_include_directories(${target} INTERFACE ${GRADWIRE_${upper}_INCLUDE_DIR})
    target_link_libraries(${target} INTERFACE ${GRADWIRE_${upper}_LIBRARY})
    set(is_found ON PARENT_SCOPE)
  else()
    unset(GRADWIRE_${upper}_INCLUDE_DIR CACHE) # The next search must not pair it with another library.
  endif()
endfunction()

function(gradwire_find_in_conda)
  if(NOT arg_CONDA)
    set(arg_CONDA include/${arg_HEADER})
  endif()
  foreach(prefix IN LISTS gradwire_conda_prefixes)
    if(NOT EXISTS ${prefix}/include/${arg_HEADER})
      continue()
    endif()
    gradwire_link_conda_files(${prefix} links ${arg_CONDA})
    list(APPEND CMAKE_PREFIX_PATH ${links})
    gradwire_find_installed()
    string(FIND "${${name}_DIR};${GRADWIRE_${upper}_INCLUDE_DIR}" ${links} position)
    if(NOT position EQUAL -1)
      set(suppliers ${GRADWIRE_CONDA_SUPPLIERS} ${prefix})
      list(REMOVE_DUPLICATES suppliers)
      set(GRADWIRE_CONDA_SUPPLIERS ${suppliers} CACHE INTERNAL "")
      if(arg_LIBRARY)
        set_property(GLOBAL APPEND PROPERTY gradwire_conda_linked ${prefix})
      endif()
    endif()
    if(is_found)
      set(is_found ON PARENT_SCOPE)
      return()
    endif()
  endforeach()
endfunction()

function(gradwire_dependency name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "TARGET;VERSION;HEADER;LIBRARY;URL;SHA256;SUBPROJECT"
                        "CONDA;DEBIAN;RPM;INCLUDE;SOURCES;DEFINES;SETTINGS")
  string(TOUPPER ${name} upper)
  set(target gradwire_deps::${name})
  add_library(${target} INTERFACE IMPORTED)
  set(source "${FETCHCONTENT_SOURCE_DIR_${upper}}")

  if(NOT source AND GRADWIRE_SYSTEM_PACKAGES)
    set(is_found OFF)
    set(searches gradwire_find_installed gradwire_find_in_conda)
    if(gradwire_conda_is_first OR "${${name}_ROOT}" IN_LIST gradwire_conda_prefixes
       OR "$ENV{${name}_ROOT}" IN_LIST gradwire_conda_prefixes)
      list(REVERSE searches)
    endif()
    foreach(search IN LISTS searches)
      cmake_language(CALL ${search})
      if(is_found)
        return()
      endif()
    endforeach()
  endif()

  set(problem "${arg_HEADER} is not installed")
  if(NOT source AND arg_URL)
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
