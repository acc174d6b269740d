//! The exported functions of libibverbs. They are looked up while the program runs, and not linked, so the
//! program also starts where the library is not installed.
//!
//! The crate `rdma-sys` provides the types that these functions use. It also provides the functions of
//! libibverbs that are inline in C, and therefore not exported. Each inline function calls through a table in
//! the `ibv_context` of an open adapter.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::io;
use std::net::IpAddr;
use std::ptr::NonNull;
use std::sync::OnceLock;

use rdma_sys::{
    _compat_ibv_port_attr, ibv_async_event, ibv_comp_channel, ibv_context, ibv_cq, ibv_device,
    ibv_mr, ibv_pd, ibv_qp, ibv_qp_attr, ibv_qp_init_attr,
};

/// The library's name on every distribution.
const NAME: &CStr = c"libibverbs.so.1";

/// Defines [`Library`], with a field for each function in the list.
macro_rules! functions {
    ($($(#[$doc:meta])* $name:ident: fn($($argument:ty),*) $(-> $result:ty)?,)*) => {
        /// The functions of libibverbs that this package uses.
        pub(crate) struct Library {
            $($(#[$doc])* pub(crate) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Library {
            /// # Safety
            /// `handle` is what `dlopen` returned for libibverbs, and is never closed.
            unsafe fn find(handle: *mut c_void) -> Result<Self, Missing> {
                Ok(Self {
                    $($name: {
                        const SYMBOL: &str = concat!(stringify!($name), "\0");
                        // SAFETY: the handle is open, and the name ends with a zero byte.
                        let found = unsafe { libc::dlsym(handle, SYMBOL.as_ptr().cast::<c_char>()) };
                        if found.is_null() {
                            return Err(Missing::Function(stringify!($name)));
                        }
                        // SAFETY: the library's manual gives this function this type, and the types are those
                        // of the library's own header. The library stays loaded.
                        unsafe {
                            std::mem::transmute::<
                                *mut c_void,
                                unsafe extern "C" fn($($argument),*) $(-> $result)?,
                            >(found)
                        }
                    },)*
                })
            }
        }
    };
}

functions! {
    ibv_get_device_list: fn(*mut c_int) -> *mut *mut ibv_device,
    ibv_free_device_list: fn(*mut *mut ibv_device),
    ibv_get_device_name: fn(*mut ibv_device) -> *const c_char,
    ibv_open_device: fn(*mut ibv_device) -> *mut ibv_context,
    ibv_close_device: fn(*mut ibv_context) -> c_int,
    ibv_alloc_pd: fn(*mut ibv_context) -> *mut ibv_pd,
    ibv_dealloc_pd: fn(*mut ibv_pd) -> c_int,
    ibv_reg_mr: fn(*mut ibv_pd, *mut c_void, usize, c_int) -> *mut ibv_mr,
    ibv_dereg_mr: fn(*mut ibv_mr) -> c_int,
    ibv_create_comp_channel: fn(*mut ibv_context) -> *mut ibv_comp_channel,
    ibv_destroy_comp_channel: fn(*mut ibv_comp_channel) -> c_int,
    ibv_create_cq: fn(*mut ibv_context, c_int, *mut c_void, *mut ibv_comp_channel, c_int) -> *mut ibv_cq,
    ibv_destroy_cq: fn(*mut ibv_cq) -> c_int,
    ibv_get_cq_event: fn(*mut ibv_comp_channel, *mut *mut ibv_cq, *mut *mut c_void) -> c_int,
    ibv_ack_cq_events: fn(*mut ibv_cq, c_uint),
    ibv_create_qp: fn(*mut ibv_pd, *mut ibv_qp_init_attr) -> *mut ibv_qp,
    ibv_modify_qp: fn(*mut ibv_qp, *mut ibv_qp_attr, c_int) -> c_int,
    ibv_destroy_qp: fn(*mut ibv_qp) -> c_int,
    ibv_query_port: fn(*mut ibv_context, u8, *mut _compat_ibv_port_attr) -> c_int,
    ibv_get_async_event: fn(*mut ibv_context, *mut ibv_async_event) -> c_int,
    ibv_ack_async_event: fn(*mut ibv_async_event),
    ibv_event_type_str: fn(c_uint) -> *const c_char,
    ibv_wc_status_str: fn(c_uint) -> *const c_char,
}

/// Why the library cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Missing {
    /// The library is not installed, or does not load.
    #[error("{NAME:?} does not load ({0}); it is in the package libibverbs1")]
    Library(String),
    /// The library is too old.
    #[error("{NAME:?} has no {0}")]
    Function(&'static str),
}

/// The library's functions. The first call loads the library.
pub(crate) fn library() -> Result<&'static Library, Missing> {
    static FOUND: OnceLock<Result<Library, Missing>> = OnceLock::new();
    FOUND.get_or_init(load).as_ref().map_err(Clone::clone)
}

fn load() -> Result<Library, Missing> {
    // SAFETY: the name ends with a zero byte. Loading the library runs its initialisers, which change nothing
    // of this program.
    let handle = unsafe { libc::dlopen(NAME.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
    if handle.is_null() {
        // SAFETY: after a failure, `dlerror` returns a string, which is valid until the next call on this
        // thread.
        let reason = unsafe {
            let reason = libc::dlerror();
            if reason.is_null() { c"no reason given" } else { CStr::from_ptr(reason) }
        };
        return Err(Missing::Library(reason.to_string_lossy().into_owned()));
    }

    // SAFETY: the handle was just opened, and is never closed.
    unsafe { Library::find(handle) }
}

/// Copies a string of the library.
///
/// # Safety
/// `text` is a string that ends with a zero byte.
pub(crate) unsafe fn copy_c_string(text: *const c_char) -> String {
    // SAFETY: the caller guarantees this.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

/// The result of a call that returns null if it fails.
pub(crate) fn check_pointer<T>(pointer: *mut T) -> io::Result<NonNull<T>> {
    NonNull::new(pointer).ok_or_else(io::Error::last_os_error)
}

/// The result of a call that returns an error number if it fails, and otherwise zero.
pub(crate) fn check_code(code: c_int) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.abs())) }
}

/// Asks the kernel for huge pages in a range of memory that will be registered. The adapter then has fewer
/// pages to look up. Pages that exist already do not change.
pub(crate) fn prefer_huge_pages(start: *mut c_void, len: usize) {
    const HUGE_PAGE_BYTES: usize = 2 << 20;
    let skipped = start.align_offset(HUGE_PAGE_BYTES);
    if len < skipped.saturating_add(HUGE_PAGE_BYTES) {
        return;
    }
    let whole_pages = (len - skipped) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    let first_page = start.wrapping_byte_add(skipped);
    // SAFETY: the range is within memory that the caller holds. The advice does not change its content.
    unsafe { libc::madvise(first_page, whole_pages, libc::MADV_HUGEPAGE) };
}

/// The IP addresses of this machine, each with the name of its interface.
pub(crate) fn interfaces() -> Vec<(IpAddr, String)> {
    let mut list = std::ptr::null_mut();
    // SAFETY: the pointer is to a variable of ours.
    if unsafe { libc::getifaddrs(&raw mut list) } != 0 {
        return Vec::new();
    }

    let (mut found, mut next) = (Vec::new(), list);
    // SAFETY: the list is freed only after the loop. Each entry has a name. Its address is null, or has the
    // type that its family names.
    unsafe {
        while let Some(entry) = next.as_ref() {
            next = entry.ifa_next;
            let address = match entry.ifa_addr.as_ref().map(|any| c_int::from(any.sa_family)) {
                Some(libc::AF_INET) => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned();
                    IpAddr::from(address.sin_addr.s_addr.to_ne_bytes())
                }
                Some(libc::AF_INET6) => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned();
                    IpAddr::from(address.sin6_addr.s6_addr)
                }
                Some(_) | None => continue,
            };
            // A second address may have a label, such as `ib0:1`.
            let label = copy_c_string(entry.ifa_name);
            found.push((address, label.split(':').next().unwrap_or_default().to_owned()));
        }
        libc::freeifaddrs(list);
    }
    found
}
