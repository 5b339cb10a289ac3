# A conda environment supplies the libraries that the system lacks, and nothing else. On a search
# path, its folders would also hide the system's other headers, the user's MPI and the compiler's
# libstdc++. So the build sees an environment only through a folder of links to the files it needs.
#
# This file sets:
#   gradwire_conda_prefixes   the environments that have supplied this build, and the active one
#   gradwire_conda_is_first   whether they take precedence over the system

set(gradwire_conda_prefixes "")
set(gradwire_conda_is_first OFF)
if(GRADWIRE_SYSTEM_PACKAGES AND PROJECT_IS_TOP_LEVEL AND NOT CMAKE_CROSSCOMPILING)
  foreach(prefix IN LISTS GRADWIRE_CONDA_SUPPLIERS ITEMS "$ENV{CONDA_PREFIX}")
    if(IS_DIRECTORY "${prefix}" AND NOT prefix MATCHES "^/usr(/local)?/?$")
      list(APPEND gradwire_conda_prefixes "${prefix}")
    endif()
  endforeach()
  list(REMOVE_DUPLICATES gradwire_conda_prefixes)
endif()

if(gradwire_conda_prefixes)
  # An environment's own compiler or MPI brings all of its headers along, so the libraries must
  # match those. The user may also have named the environment, or its headers.
  find_program(gradwire_mpi_wrapper NAMES ${MPI_CXX_COMPILER} mpicxx NO_CACHE)
  string(REPLACE ":" ";" gradwire_named_prefixes "$ENV{CMAKE_PREFIX_PATH}")
  foreach(prefix IN LISTS gradwire_conda_prefixes)
    foreach(path IN LISTS CMAKE_CXX_COMPILER gradwire_mpi_wrapper CMAKE_PREFIX_PATH
                          gradwire_named_prefixes)
      string(REGEX REPLACE "/(bin/[^/]+)?$" "" path "${path}")
      if(path STREQUAL prefix)
        set(gradwire_conda_is_first ON)
      endif()
    endforeach()
    string(FIND "$ENV{CPATH} $ENV{CPLUS_INCLUDE_PATH} ${CMAKE_CXX_FLAGS}" "${prefix}/include" position)
    if(NOT position EQUAL -1)
      set(gradwire_conda_is_first ON)
    endif()
  endforeach()
  # The loader does not search an environment, so installed files must remember its MPI.
  if(NOT DEFINED CMAKE_INSTALL_RPATH_USE_LINK_PATH)
    set(CMAKE_INSTALL_RPATH_USE_LINK_PATH ON)
  endif()
  file(REMOVE_RECURSE ${PROJECT_BINARY_DIR}/_deps/conda)
endif()

# Sets `result` to the compiler's libstdc++ if the environment has an older one, and otherwise to "".
function(gradwire_newer_libstdcxx prefix result)
  set(${result} "" PARENT_SCOPE)
  if(NOT CMAKE_CXX_COMPILER OR NOT EXISTS ${prefix}/lib/libstdc++.so.6)
    return()
  endif()
  execute_process(COMMAND ${CMAKE_CXX_COMPILER} -print-file-name=libstdc++.so.6
                  OUTPUT_VARIABLE ours OUTPUT_STRIP_TRAILING_WHITESPACE)
  get_filename_component(ours "${ours}" REALPATH)
  get_filename_component(theirs ${prefix}/lib/libstdc++.so.6 REALPATH)
  string(REGEX MATCH "6[.0-9]*$" our_version "${ours}")
  string(REGEX MATCH "6[.0-9]*$" their_version "${theirs}")
  if(EXISTS "${ours}" AND our_version VERSION_GREATER their_version)
    set(${result} ${ours} PARENT_SCOPE)
  endif()
endfunction()

# gradwire_link_conda_files(PREFIX RESULT PATTERN...) links the environment's files that match, and
# sets RESULT to the folder of links. That folder has the newer of the two libstdc++, which suits
# both the environment's libraries and our programs.
function(gradwire_link_conda_files prefix result)
  # Each package gets its own folder, because find_library() would overlook later additions to one.
  string(SHA1 hash "${prefix};${ARGN}")
  string(SUBSTRING ${hash} 0 8 hash)
  set(links ${PROJECT_BINARY_DIR}/_deps/conda/${hash})
  set(patterns ${ARGN} lib/libstdc++.so.6)
  list(TRANSFORM patterns PREPEND ${prefix}/)
  file(GLOB paths RELATIVE ${prefix} ${patterns})
  foreach(path IN LISTS paths)
    cmake_path(GET path PARENT_PATH folder)
    file(MAKE_DIRECTORY ${links}/${folder})
    file(CREATE_LINK ${prefix}/${path} ${links}/${path} SYMBOLIC)
  endforeach()
  gradwire_newer_libstdcxx(${prefix} newer)
  if(newer)
    file(CREATE_LINK ${newer} ${links}/lib/libstdc++.so.6 SYMBOLIC)
  endif()
  set(${result} ${links} PARENT_SCOPE)
endfunction()

# An MPI from an environment puts that environment's whole `lib` on a program's search path, so the
# folder of links must precede it.
function(gradwire_precede_conda_mpi target)
  foreach(prefix IN LISTS gradwire_conda_prefixes)
    gradwire_link_conda_files(${prefix} links)
    target_link_options(${target} BEFORE PRIVATE LINKER:-rpath,${links}/lib)
  endforeach()
endfunction()

# The links are not installed, so an installed target searches the environments whose shared
# libraries it needs. Unless it has its own libstdc++, it must find the compiler's before an older one.
function(gradwire_install_with_conda_libraries target)
  get_property(prefixes GLOBAL PROPERTY gradwire_conda_linked)
  get_target_property(options ${target} LINK_OPTIONS)
  foreach(prefix IN LISTS prefixes)
    gradwire_newer_libstdcxx(${prefix} newer)
    if(newer AND NOT "-static-libstdc++" IN_LIST options)
      cmake_path(GET newer PARENT_PATH folder)
      set_property(TARGET ${target} APPEND PROPERTY INSTALL_RPATH ${folder})
    endif()
    set_property(TARGET ${target} APPEND PROPERTY INSTALL_RPATH ${prefix}/lib)
  endforeach()
endfunction()
