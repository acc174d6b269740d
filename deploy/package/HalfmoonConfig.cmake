# The installed libraries: Halfmoon::halfmoon for functions, and Halfmoon::client for programs that call them.

function(halfmoon_add_library target file)
    # /lib may be a link to /usr/lib.
    get_filename_component(prefix "${CMAKE_CURRENT_LIST_DIR}" REALPATH)
    get_filename_component(prefix "${prefix}/../../.." ABSOLUTE)

    if(NOT TARGET ${target})
        add_library(${target} INTERFACE IMPORTED)
        # The library has its own copies of some functions of libm. So the host's libm comes first.
        set_target_properties(${target} PROPERTIES
            INTERFACE_INCLUDE_DIRECTORIES "${prefix}/include"
            INTERFACE_LINK_LIBRARIES
                "-Wl,--push-state,--no-as-needed,-lm,--pop-state;${prefix}/lib/${file};m;pthread;dl"
            INTERFACE_LINK_OPTIONS "LINKER:--gc-sections")
    endif()
endfunction()

halfmoon_add_library(Halfmoon::halfmoon libhalfmoon_c.a)
halfmoon_add_library(Halfmoon::client libhalfmoon_c_client.a)
