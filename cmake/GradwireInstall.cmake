# `cmake --install` puts the library, the public headers, the package files, the command line tool
# and the NCCL plugin in place. A wheel takes the components `python`, `cli` and `nccl` only.

include(CMakePackageConfigHelpers)

# A job may load an older libstdc++ than the compiler's, as Conda environments do. So these targets
# carry a private copy.
if(CMAKE_SYSTEM_NAME STREQUAL "Linux" AND NOT GRADWIRE_SANITIZE AND NOT BUILD_SHARED_LIBS)
  include(CheckLinkerFlag)
  check_linker_flag(CXX -static-libstdc++ GRADWIRE_HAS_STATIC_LIBSTDCXX)
  foreach(target gradwire_cli gradwire_nccl_plugin _core)
    if(TARGET ${target} AND GRADWIRE_HAS_STATIC_LIBSTDCXX)
      target_link_options(${target} PRIVATE -static-libstdc++)
    endif()
  endforeach()
  if(TARGET _core)
    target_link_options(
      _core PRIVATE LINKER:--version-script=${CMAKE_CURRENT_SOURCE_DIR}/python/bindings/exports.map)
  endif()
endif()

foreach(target gradwire_cli _core)
  if(TARGET ${target})
    gradwire_install_with_conda_libraries(${target})
  endif()
endforeach()

# The loader searches no private prefix, and a program's own search path does not serve the libraries
# that it loads. So each file that needs the shared library gets a path to it. Relative paths stay
# correct with `cmake --install --prefix` and in a copy of the installation.
if(BUILD_SHARED_LIBS AND TARGET gradwire_mpi)
  set_property(TARGET gradwire_mpi APPEND PROPERTY INSTALL_RPATH $ORIGIN)
endif()
if(BUILD_SHARED_LIBS AND TARGET gradwire_cli)
  set(gradwire_rpath ${CMAKE_INSTALL_FULL_LIBDIR})
  if(NOT IS_ABSOLUTE "${CMAKE_INSTALL_LIBDIR}")
    cmake_path(RELATIVE_PATH gradwire_rpath BASE_DIRECTORY ${CMAKE_INSTALL_FULL_BINDIR})
    string(PREPEND gradwire_rpath $ORIGIN/)
  endif()
  set_property(TARGET gradwire_cli APPEND PROPERTY INSTALL_RPATH ${gradwire_rpath})
endif()

if(TARGET gradwire_cli)
  if(SKBUILD)
    set(gradwire_bin_dir ${SKBUILD_SCRIPTS_DIR})
  else()
    set(gradwire_bin_dir ${CMAKE_INSTALL_BINDIR})
  endif()
  install(TARGETS gradwire_cli RUNTIME DESTINATION ${gradwire_bin_dir} COMPONENT cli)
endif()

# The plugin has a folder of its own, because that folder goes into LD_LIBRARY_PATH. The command
# line tool looks for it at ../lib/gradwire, so the name of the folder is "lib" on every system.
if(TARGET gradwire_nccl_plugin)
  set(gradwire_plugin_dirs lib/gradwire)
  if(SKBUILD) # `pip install --target` discards a wheel's lib, so libexec has a second copy.
    set(gradwire_plugin_dirs ${SKBUILD_DATA_DIR}/lib/gradwire ${SKBUILD_DATA_DIR}/libexec/gradwire)
  endif()
  foreach(folder IN LISTS gradwire_plugin_dirs)
    install(TARGETS gradwire_nccl_plugin LIBRARY DESTINATION ${folder} COMPONENT nccl)
  endforeach()
endif()

# A C compiler does not link the C++ runtime, which the static library needs. That runtime is
# whatever the C++ compiler links in addition: stdc++ and m with GCC.
set(gradwire_cxx_runtime "")
if(NOT BUILD_SHARED_LIBS)
  set(gradwire_cxx_runtime ${CMAKE_CXX_IMPLICIT_LINK_LIBRARIES})
  list(REMOVE_ITEM gradwire_cxx_runtime ${CMAKE_C_IMPLICIT_LINK_LIBRARIES})
  list(REMOVE_DUPLICATES gradwire_cxx_runtime)
endif()
foreach(library IN LISTS gradwire_cxx_runtime)
  target_link_libraries(
    gradwire_library INTERFACE $<INSTALL_INTERFACE:$<$<NOT:$<LINK_LANGUAGE:CXX>>:${library}>>)
endforeach()

# Programs link the zstd that the library has found. A folder that the linker does not search stays
# off its path, since that of a conda environment would also hide the compiler's libstdc++.
set(gradwire_zstd_flags "")
if(NOT TARGET gradwire_deps_zstd)
  file(REAL_PATH ${GRADWIRE_ZSTD_LIBRARY} gradwire_zstd_file)
  cmake_path(GET gradwire_zstd_file PARENT_PATH gradwire_zstd_folder)
  if(gradwire_zstd_folder IN_LIST CMAKE_CXX_IMPLICIT_LINK_DIRECTORIES)
    set(gradwire_zstd_flags -lzstd)
  else()
    gradwire_newer_libstdcxx(${gradwire_zstd_folder}/.. gradwire_libstdcxx)
    cmake_path(GET gradwire_libstdcxx PARENT_PATH gradwire_zstd_path)
    list(APPEND gradwire_zstd_path ${gradwire_zstd_folder})
    cmake_path(GET GRADWIRE_ZSTD_LIBRARY FILENAME gradwire_zstd_name)
    list(TRANSFORM gradwire_zstd_path PREPEND -Wl,-rpath, OUTPUT_VARIABLE gradwire_zstd_flags)
    list(APPEND gradwire_zstd_flags ${gradwire_zstd_folder}/${gradwire_zstd_name})
    set_property(TARGET gradwire_library APPEND PROPERTY INSTALL_RPATH ${gradwire_zstd_path})
  endif()
endif()
if(BUILD_SHARED_LIBS)
  set(gradwire_zstd_flags "")
endif()
foreach(flag IN LISTS gradwire_zstd_flags)
  target_link_libraries(gradwire_library INTERFACE $<INSTALL_INTERFACE:${flag}>)
endforeach()

set(gradwire_package_dir ${CMAKE_INSTALL_LIBDIR}/cmake/gradwire)
install(
  TARGETS gradwire_library
  EXPORT gradwireTargets
  ARCHIVE DESTINATION ${CMAKE_INSTALL_LIBDIR} COMPONENT library
  LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR} COMPONENT library
  RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR} COMPONENT library)
install(FILES ${gradwire_headers} DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/gradwire
        COMPONENT library)
install(EXPORT gradwireTargets NAMESPACE gradwire:: DESTINATION ${gradwire_package_dir}
        COMPONENT library)

# The component `mpi` has targets of its own, so that a program without MPI can use the rest.
if(TARGET gradwire_mpi)
  install(
    TARGETS gradwire_mpi
    EXPORT gradwireMpiTargets
    ARCHIVE DESTINATION ${CMAKE_INSTALL_LIBDIR} COMPONENT library
    LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR} COMPONENT library
    RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR} COMPONENT library)
  install(FILES include/gradwire/mpi.h include/gradwire/mpi_allreduce.h
                include/gradwire/averager.h include/gradwire/libtorch.h
          DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/gradwire COMPONENT library)
  install(DIRECTORY include/gradwire/detail include/gradwire/libtorch
          DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/gradwire COMPONENT library)
  install(EXPORT gradwireMpiTargets NAMESPACE gradwire:: DESTINATION ${gradwire_package_dir}
          COMPONENT library)
endif()

configure_package_config_file(
  cmake/gradwireConfig.cmake.in ${CMAKE_CURRENT_BINARY_DIR}/gradwireConfig.cmake
  INSTALL_DESTINATION ${gradwire_package_dir})
# Source code for an earlier minor version still compiles; binaries need the same one (SOVERSION).
write_basic_package_version_file(${CMAKE_CURRENT_BINARY_DIR}/gradwireConfigVersion.cmake
                                 COMPATIBILITY SameMajorVersion)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/gradwireConfig.cmake
              ${CMAKE_CURRENT_BINARY_DIR}/gradwireConfigVersion.cmake
        DESTINATION ${gradwire_package_dir} COMPONENT library)

# The pkg-config file finds the prefix from its own location, so that it stays correct with
# `cmake --install --prefix` and in a copy of the installation.
if(IS_ABSOLUTE "${CMAKE_INSTALL_LIBDIR}")
  set(gradwire_pc_prefix ${CMAKE_INSTALL_PREFIX})
else()
  set(gradwire_pc_prefix /)
  cmake_path(RELATIVE_PATH gradwire_pc_prefix BASE_DIRECTORY /${CMAKE_INSTALL_LIBDIR}/pkgconfig)
  string(PREPEND gradwire_pc_prefix "\${pcfiledir}/")
endif()
cmake_path(APPEND gradwire_pc_libdir "\${prefix}" ${CMAKE_INSTALL_LIBDIR})
cmake_path(APPEND gradwire_pc_includedir "\${prefix}" ${CMAKE_INSTALL_INCLUDEDIR})
# Only one kind of library is installed, so a static one lists its dependencies in Libs. With
# Libs.private, linking would fail without `pkg-config --static`.
set(gradwire_pc_libraries ${gradwire_zstd_flags} ${gradwire_cxx_runtime} ${CMAKE_DL_LIBS} -pthread)
list(TRANSFORM gradwire_pc_libraries PREPEND -l REGEX "^[^-/]")
list(JOIN gradwire_pc_libraries " " gradwire_pc_libraries)
configure_file(cmake/gradwire.pc.in gradwire.pc @ONLY)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/gradwire.pc DESTINATION ${CMAKE_INSTALL_LIBDIR}/pkgconfig
        COMPONENT library)
