# Builds every Cython module of marble against the Arrow C++ libraries that ship inside the pyarrow wheel.
# A module is a .pyx file anywhere in marble/; C++ it needs lies beside it as .hpp (header only).
cmake_minimum_required(VERSION 3.21)
project(marble LANGUAGES CXX)

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_VISIBILITY_INLINES_HIDDEN ON)

# For tests only (docs/design/testing.md): "address,undefined" and the like. An option of its own, and not CXXFLAGS, since -O1 must come after Release's -O3.
set(MARBLE_SANITIZE "" CACHE STRING "Sanitizers to build the extensions with, as -fsanitize= takes them")
# For CI: another compiler, or the headers of another Python, may warn of what is right.
option(MARBLE_STRICT "Treat warnings as errors" OFF)
if(MARBLE_STRICT)
  set(MARBLE_WERROR -Werror)
endif()
if(MARBLE_SANITIZE)
  # What they weave in makes the compiler see values that nobody set: warnings stay warnings.
  set(MARBLE_WERROR)
  add_compile_options(-O1 -g -fno-omit-frame-pointer -D_GLIBCXX_ASSERTIONS "-fsanitize=${MARBLE_SANITIZE}")
  add_link_options("-fsanitize=${MARBLE_SANITIZE}")
endif()

find_package(Python 3.15 REQUIRED COMPONENTS Interpreter Development.Module NumPy)

# pyarrow's wheel carries neither a CMake package nor unversioned libraries: ask pyarrow itself where things are. Conda has the
# libraries and headers of Arrow beside those of pyarrow, not among them, so both are lists.
execute_process(
  COMMAND "${Python_EXECUTABLE}" -c
    "import pyarrow as pa; print(pa.cpp_build_info.so_version, pa.get_include(), *pa.get_library_dirs(), sep=';')"
  OUTPUT_VARIABLE ARROW_LIBRARY_DIRS OUTPUT_STRIP_TRAILING_WHITESPACE COMMAND_ERROR_IS_FATAL ANY)
list(POP_FRONT ARROW_LIBRARY_DIRS ARROW_SO_VERSION ARROW_INCLUDE_DIRS)
foreach(directory ${ARROW_LIBRARY_DIRS})
  cmake_path(SET headers NORMALIZE "${directory}/../include")
  if(EXISTS "${headers}/arrow/api.h")
    list(APPEND ARROW_INCLUDE_DIRS "${headers}")
  endif()
endforeach()

file(STRINGS marble/_core/__init__.py MARBLE_ARROW REGEX "^ARROW_SO_VERSION")
if(NOT MARBLE_ARROW MATCHES "\"${ARROW_SO_VERSION}\"")
  message(FATAL_ERROR "marble builds with the pyarrow that pyproject.toml names; the one here has libarrow.so.${ARROW_SO_VERSION}")
endif()

foreach(library arrow arrow_python arrow_flight arrow_python_flight)
  add_library(${library} SHARED IMPORTED)
  set(soname "lib${library}.so.${ARROW_SO_VERSION}")
  find_file(${library}_file "${soname}" PATHS ${ARROW_LIBRARY_DIRS} NO_DEFAULT_PATH NO_CACHE REQUIRED)
  set_target_properties(${library} PROPERTIES IMPORTED_LOCATION "${${library}_file}" IMPORTED_SONAME "${soname}")
  # SYSTEM: warnings in Arrow's headers are not ours; warnings in our own code are errors.
  target_include_directories(${library} SYSTEM INTERFACE ${ARROW_INCLUDE_DIRS})
endforeach()

# Read once for all modules: that is half of the time that a small one takes.
file(CONFIGURE OUTPUT arrow_headers.cpp CONTENT "")
add_library(arrow_headers OBJECT "${CMAKE_CURRENT_BINARY_DIR}/arrow_headers.cpp")
set_target_properties(arrow_headers PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_link_libraries(arrow_headers PRIVATE arrow)
target_precompile_headers(arrow_headers PRIVATE
  <arrow/api.h> <arrow/compute/api.h> <arrow/csv/api.h> <arrow/io/api.h> <arrow/ipc/api.h>
  <arrow/util/future.h> <arrow/util/thread_pool.h> <arrow/util/value_parsing.h>)

# From a module's path follow its dotted name, where it is installed, and where it finds pyarrow's libraries from there.
function(marble_module source)
  cmake_path(GET source PARENT_PATH package)
  cmake_path(GET source STEM name)
  string(REPLACE "/" "." dotted "${package}.${name}")
  string(REPLACE "." "_" target "${dotted}")
  string(REGEX REPLACE "[^/]+" ".." up "${package}")
  set(folder "${CMAKE_CURRENT_SOURCE_DIR}/${package}")
  set(generated "${CMAKE_CURRENT_BINARY_DIR}/${package}/${name}.cpp")
  file(MAKE_DIRECTORY "${CMAKE_CURRENT_BINARY_DIR}/${package}")
  # What several rooms' kernels share stands in _core.
  set(shared "${CMAKE_CURRENT_SOURCE_DIR}/marble/_core")
  file(GLOB headers CONFIGURE_DEPENDS "${folder}/*.pxd" "${shared}/*.pxd")
  add_custom_command(
    OUTPUT "${generated}"
    COMMAND "${Python_EXECUTABLE}" -m cython --cplus -3 -Wextra ${MARBLE_WERROR}
      -X language_level=3 -X autotestdict=False -X embedsignature=False -X freethreading_compatible=False
      --module-name "${dotted}" "${CMAKE_CURRENT_SOURCE_DIR}/${source}" -o "${generated}"
    WORKING_DIRECTORY "${CMAKE_CURRENT_SOURCE_DIR}"
    DEPENDS "${source}" ${headers}
    COMMENT "Cython ${dotted}")
  Python_add_library(${target} MODULE WITH_SOABI "${generated}")
  set_target_properties(${target} PROPERTIES
    OUTPUT_NAME "${name}"
    LIBRARY_OUTPUT_DIRECTORY "${CMAKE_CURRENT_BINARY_DIR}/${package}"
    INSTALL_RPATH "$ORIGIN/${up}/pyarrow")
  target_include_directories(${target} PRIVATE "${folder}" "${shared}")
  target_include_directories(${target} SYSTEM PRIVATE ${Python_NumPy_INCLUDE_DIRS})
  target_compile_options(${target} PRIVATE -Wall -Wextra ${MARBLE_WERROR}
    # Cython's own generated helpers trip these two; they say nothing about our code.
    -Wno-unused-function -Wno-missing-field-initializers)
  target_link_libraries(${target} PRIVATE arrow arrow_python)
  if(package MATCHES "^marble/(transport|fast_path)")
    target_link_libraries(${target} PRIVATE arrow_flight arrow_python_flight)
  endif()
  if(NOT package STREQUAL "marble/runtime")
    target_precompile_headers(${target} REUSE_FROM arrow_headers)
  endif()
  install(TARGETS ${target} LIBRARY DESTINATION "${package}")
endfunction()

file(GLOB_RECURSE modules CONFIGURE_DEPENDS RELATIVE "${CMAKE_CURRENT_SOURCE_DIR}" "marble/*.pyx")
foreach(module ${modules})
  marble_module("${module}")
endforeach()
