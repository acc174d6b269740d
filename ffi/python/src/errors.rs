//! The errors of the Rust SDK as exceptions.

use halfmoon::{Error, embed};
use pyo3::{PyErr, import_exception};

import_exception!(halfmoon._errors, Cancelled);
import_exception!(halfmoon._errors, Ended);
import_exception!(halfmoon._errors, Fail);
import_exception!(halfmoon._errors, InDoubt);
import_exception!(halfmoon._errors, Invalid);
import_exception!(halfmoon._errors, Misuse);
import_exception!(halfmoon._errors, Refused);
import_exception!(halfmoon._errors, CalleeFailed);

pub(crate) fn exception(error: Error) -> PyErr {
    let text = error.to_string();
    match error {
        _ if embed::is_of_attempt(&error) => Ended::new_err(text),
        Error::App(_) => Fail::new_err(text),
        Error::Callee { function, error } => {
            CalleeFailed::new_err((function, String::from_utf8_lossy(&error).into_owned()))
        }
        Error::Cancelled => Cancelled::new_err(text),
        Error::InDoubt(_) => InDoubt::new_err(text),
        Error::Form { .. } => Invalid::new_err(text),
        _ => Refused::new_err(text),
    }
}

pub(crate) fn misuse(text: &'static str) -> PyErr {
    Misuse::new_err(text)
}

pub(crate) fn ended() -> PyErr {
    Ended::new_err("this attempt is over")
}
