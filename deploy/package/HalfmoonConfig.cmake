# The installed library, as the target Halfmoon::halfmoon.

if(NOT TARGET Halfmoon::halfmoon)
    # /lib may be a link to /usr/lib.
    get_filename_component(halfmoon_prefix "${CMAKE_CURRENT_LIST_DIR}" REALPATH)
    get_filename_component(halfmoon_prefix "${halfmoon_prefix}/../../.." ABSOLUTE)

    add_library(Halfmoon::halfmoon INTERFACE IMPORTED)
    # The library has its own copies of some functions of libm. So the host's libm comes first.
    set_target_properties(Halfmoon::halfmoon PROPERTIES
        INTERFACE_INCLUDE_DIRECTORIES "${halfmoon_prefix}/include"
        INTERFACE_LINK_LIBRARIES
            "-Wl,--push-state,--no-as-needed,-lm,--pop-state;${halfmoon_prefix}/lib/libhalfmoon_c.a;m;pthread;dl"
        INTERFACE_LINK_OPTIONS "LINKER:--gc-sections")
    unset(halfmoon_prefix)
endif()
