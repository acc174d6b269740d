//! Values as Python sees them: copied, or as buffers in the memory that is shared with the engine.
//!
//! Y6. A buffer of Python holds a reference to the object that owns its memory. So the memory is not given
//! back while anything can reach it. This file has all unsafe code of the package.

use std::convert::Infallible;
use std::ffi::c_int;
use std::sync::Mutex;

use halfmoon::Value;
use pyo3::exceptions::PyBufferError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::lock;

/// A value that becomes `bytes`. Its memory is given back at once.
pub(crate) struct Copied(pub(crate) Value);

impl<'py> IntoPyObject<'py> for Copied {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = Infallible;

    fn into_pyobject(self, py: Python<'py>) -> Result<Self::Output, Infallible> {
        Ok(PyBytes::new(py, &self.0))
    }
}

/// A value that Python reads where it is.
#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct View(pub(crate) Value);

#[pymethods]
impl View {
    /// The value's offset in the shared memory's arena. `None` for a short value, which came in a message.
    #[getter]
    fn arena_offset(&self) -> Option<u32> {
        self.0.arena_offset()
    }

    unsafe fn __getbuffer__(
        this: Bound<'_, Self>,
        buffer: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let bytes = std::ptr::from_ref::<[u8]>(&this.get().0).cast_mut();
        // SAFETY: Python passes a buffer to fill. The class is frozen, so the value stays as it is while the
        // object lives.
        unsafe { export(this.as_any(), bytes, Access::Read, buffer, flags) }
    }
}

/// Memory in which Python builds a value.
#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Draft(Mutex<DraftState>);

struct DraftState {
    /// `None` once it is written.
    draft: Option<halfmoon::Draft>,
    /// The number of buffers through which Python can change the draft.
    exports: usize,
}

impl Draft {
    pub(crate) const fn new(draft: halfmoon::Draft) -> Self {
        Self(Mutex::new(DraftState { draft: Some(draft), exports: 0 }))
    }

    /// Takes the memory away from Python.
    pub(crate) fn take(&self) -> PyResult<halfmoon::Draft> {
        let mut state = lock(&self.0);
        if state.exports > 0 {
            let text = "a memoryview or an array still uses the draft; release or delete it first";
            return Err(PyBufferError::new_err(text));
        }
        state.draft.take().ok_or_else(written)
    }
}

#[pymethods]
impl Draft {
    unsafe fn __getbuffer__(
        this: Bound<'_, Self>,
        buffer: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let mut state = lock(&this.get().0);
        let bytes = std::ptr::from_mut::<[u8]>(state.draft.as_mut().ok_or_else(written)?);
        // SAFETY: Python passes a buffer to fill. The bytes are in the arena, and belong to the draft alone.
        // `take` leaves the draft in the object until all buffers are released.
        unsafe { export(this.as_any(), bytes, Access::Write, buffer, flags) }?;
        state.exports += 1;
        Ok(())
    }

    unsafe fn __releasebuffer__(&self, _buffer: *mut ffi::Py_buffer) {
        lock(&self.0).exports -= 1;
    }
}

fn written() -> PyErr {
    PyBufferError::new_err("the draft is written already")
}

#[derive(PartialEq)]
enum Access {
    Read,
    Write,
}

/// Makes `buffer` show `bytes`. The buffer gets a reference to `owner`.
///
/// # Safety
/// `buffer` must be valid for writes. `bytes` must allow `access` until the buffer is released.
unsafe fn export(
    owner: &Bound<'_, PyAny>,
    bytes: *mut [u8],
    access: Access,
    buffer: *mut ffi::Py_buffer,
    flags: c_int,
) -> PyResult<()> {
    let (len, read_only) = (bytes.len().cast_signed(), c_int::from(access == Access::Read));
    // SAFETY: the caller vouches for both pointers. Python refuses to write to a buffer that is read-only.
    let status = unsafe {
        ffi::PyBuffer_FillInfo(buffer, owner.as_ptr(), bytes.cast(), len, read_only, flags)
    };
    if status == 0 { Ok(()) } else { Err(PyErr::fetch(owner.py())) }
}
