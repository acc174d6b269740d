cmake_minimum_required(VERSION 3.20)
project(@NAME@ @LANGUAGE@)

set(CMAKE_@LANGUAGE@_STANDARD @STANDARD@)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
add_compile_options(-Wall -Wextra -Wpedantic)
# Variables and the padding of structs begin as zeros. So no value that is stored has bytes of another call.
include(CheckCompilerFlag)
check_compiler_flag(@LANGUAGE@ -ftrivial-auto-var-init=zero CAN_CLEAR_VARIABLES)
if(CAN_CLEAR_VARIABLES)
    add_compile_options(-ftrivial-auto-var-init=zero)
endif()
# With debug information, a crash names its file and line.
if(NOT CMAKE_BUILD_TYPE)
    set(CMAKE_BUILD_TYPE RelWithDebInfo)
endif()

# The package halfmoon-dev has the library. Without it, cargo builds the library from the copy of the SDK.
find_package(Halfmoon @VERSION@ QUIET CONFIG)
if(NOT Halfmoon_FOUND)
    add_subdirectory(halfmoon-sdk/ffi/c)
endif()

# `halfmoon dev` deploys the program that has the name of the project.
add_executable(@NAME@ main.@END@ app.@END@)
target_link_libraries(@NAME@ PRIVATE Halfmoon::halfmoon)

enable_testing()
add_executable(@NAME@_test test.@END@ app.@END@)
target_link_libraries(@NAME@_test PRIVATE Halfmoon::halfmoon)
add_test(NAME @NAME@_test COMMAND @NAME@_test)
