//! A current bindgen, under the version that `rdma-sys` asks for.
//!
//! The real bindgen 0.59 cannot name the anonymous unions of libclang 16 and later. Debian 13 has 19.

#![forbid(unsafe_code)]

pub use current::Builder;
