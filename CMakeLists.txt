# Builds marble's native code against the Arrow C++ libraries of the pyarrow wheel.
# Each marble/_core/*.pyx is an extension module. All of them are linked into one library, libmarble.so.
cmake_minimum_required(VERSION 3.21)
project(marble LANGUAGES CXX)

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_VISIBILITY_INLINES_HIDDEN ON)
set(CMAKE_CXX_FLAGS_RELEASE "-O2 -DNDEBUG")

set(MARBLE_SANITIZE "" CACHE STRING "Sanitizers to build with, as -fsanitize= takes them (docs/design/testing.md)")
# Off for users: warnings take a seventh of the compile time, and another compiler or Python may warn about correct code.
option(MARBLE_STRICT "Enable warnings, as errors" OFF)
if(MARBLE_SANITIZE)
  # Instrumented code causes false warnings, so MARBLE_STRICT does not apply.
  add_compile_options(-O1 -g -fno-omit-frame-pointer -D_GLIBCXX_ASSERTIONS "-fsanitize=${MARBLE_SANITIZE}")
  add_link_options("-fsanitize=${MARBLE_SANITIZE}")
elseif(MARBLE_STRICT)
  set(CYTHON_WARNINGS -Wextra -Werror)
  # Cython's generated helpers trip the two that are off.
  add_compile_options(-Wall -Wextra -Werror -Wno-unused-function -Wno-missing-field-initializers)
else()
  add_compile_options(-w)
  add_link_options(-w)
endif()

find_package(Python 3.15 REQUIRED COMPONENTS Interpreter Development.Module NumPy)

# pyarrow's wheel has no CMake package, so ask pyarrow for its paths. Conda keeps Arrow's libraries and headers apart
# from pyarrow's, so both are lists.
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

set(CORE "${CMAKE_CURRENT_SOURCE_DIR}/marble/_core")
add_library(marble SHARED)
set_target_properties(marble PROPERTIES INSTALL_RPATH "$ORIGIN/../../pyarrow")
target_include_directories(marble PRIVATE "${CORE}")
target_include_directories(marble SYSTEM PRIVATE ${ARROW_INCLUDE_DIRS} ${Python_NumPy_INCLUDE_DIRS})
target_link_libraries(marble PRIVATE Python::Module)
foreach(library arrow arrow_python arrow_flight arrow_python_flight)
  find_file(${library}_file "lib${library}.so.${ARROW_SO_VERSION}" PATHS ${ARROW_LIBRARY_DIRS} NO_DEFAULT_PATH NO_CACHE REQUIRED)
  target_link_libraries(marble PRIVATE "${${library}_file}")
endforeach()
# With link-time optimization, a header's functions are compiled once, however many modules include it. The parameter
# saves the tenth of its time that GCC spends on its own garbage. Clang's LTO would need a linker plugin.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  set(BUILD_FASTER -flto=auto --param=ggc-min-heapsize=1000000)
  target_compile_options(marble PRIVATE ${BUILD_FASTER})
  target_link_options(marble PRIVATE ${BUILD_FASTER})
endif()
install(TARGETS marble LIBRARY DESTINATION marble/_core)

file(CONFIGURE OUTPUT empty.cpp CONTENT "")
file(GLOB modules CONFIGURE_DEPENDS "${CORE}/*.pyx")
foreach(source ${modules})
  cmake_path(GET source STEM name)
  set(generated "${CMAKE_CURRENT_BINARY_DIR}/${name}.cpp")
  add_custom_command(
    OUTPUT "${generated}"
    COMMAND "${Python_EXECUTABLE}" -m cython --cplus -3 ${CYTHON_WARNINGS} --depfile
      -X auto_pickle=False,autotestdict=False,freethreading_compatible=False
      --module-name "marble._core.${name}" "${source}" -o "${generated}"
    WORKING_DIRECTORY "${CMAKE_CURRENT_SOURCE_DIR}"
    DEPENDS "${source}"
    DEPFILE "${generated}.dep"
    COMMENT "Cython marble._core.${name}")
  target_sources(marble PRIVATE "${generated}")

  # The module's own file is empty: Python finds PyInit_${name} in the library that it depends on.
  Python_add_library(${name} MODULE WITH_SOABI "${CMAKE_CURRENT_BINARY_DIR}/empty.cpp")
  target_link_options(${name} PRIVATE LINKER:--no-as-needed)
  target_link_libraries(${name} PRIVATE marble)
  set_target_properties(${name} PROPERTIES INSTALL_RPATH "$ORIGIN")
  install(TARGETS ${name} LIBRARY DESTINATION marble/_core)
endforeach()
