# Builds the library with cargo, as the target Halfmoon::halfmoon. Use this folder with add_subdirectory.

find_program(HALFMOON_CARGO cargo HINTS "$ENV{CARGO_HOME}/bin" "$ENV{HOME}/.cargo/bin")
if(NOT HALFMOON_CARGO)
    message(FATAL_ERROR "Halfmoon's library is missing. Install the package halfmoon-dev, or a Rust "
                        "toolchain. If the library is in another place, name that in CMAKE_PREFIX_PATH.")
endif()

set(target_dir "${CMAKE_CURRENT_BINARY_DIR}/cargo")
set(library "${target_dir}/release/libhalfmoon_c.a")
# Cargo knows when there is nothing to do. It cannot share the jobs of make.
add_custom_target(halfmoon_cargo
    COMMAND "${CMAKE_COMMAND}" -E env --unset=MAKEFLAGS --unset=MFLAGS
            "${HALFMOON_CARGO}" rustc --release --lib --crate-type staticlib --target-dir "${target_dir}"
    WORKING_DIRECTORY "${CMAKE_CURRENT_SOURCE_DIR}"
    BYPRODUCTS "${library}"
    USES_TERMINAL VERBATIM)

add_library(Halfmoon::halfmoon INTERFACE IMPORTED GLOBAL)
add_dependencies(Halfmoon::halfmoon halfmoon_cargo)
# The library has its own copies of some functions of libm. So the host's libm comes first.
set_target_properties(Halfmoon::halfmoon PROPERTIES
    INTERFACE_INCLUDE_DIRECTORIES "${CMAKE_CURRENT_SOURCE_DIR}/include"
    INTERFACE_LINK_LIBRARIES "-Wl,--push-state,--no-as-needed,-lm,--pop-state;${library};m;pthread;dl"
    INTERFACE_LINK_OPTIONS "LINKER:--gc-sections")
