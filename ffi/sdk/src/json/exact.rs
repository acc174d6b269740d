//! Writes JSON that gives back what it got. `serde_json` alone writes `null` for a number that is not finite,
//! nests deeper than it reads, and writes equal hash maps in different orders.

use std::any::type_name;
use std::cell::Cell;

use halfmoon_channel::{EXACT_JSON, broken};
use serde::ser::{self, Serialize, Serializer};

use crate::{Error, Result};

/// `serde_json` reads at most this many levels of arrays and objects.
pub(super) const DEPTH_MAX: u8 = 127;

/// Encodes an input or a result.
pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    Writing::default().encode(value)
}

/// Encodes the value of an object.
pub(crate) fn encode_stored(value: &impl Serialize) -> Result<Vec<u8>> {
    Writing { is_stored: true, ..Writing::default() }.encode(value)
}

#[derive(Default)]
struct Writing {
    /// An input or a result may have `Some(None)`, which is the usual way to ask for an empty field.
    is_stored: bool,
    has_refused: Cell<bool>,
}

impl Writing {
    fn encode(&self, value: &impl Serialize) -> Result<Vec<u8>> {
        let place = Place { writing: self, depth: 0, is_in_some: false };
        serde_json::to_vec(&Exact(value, place)).map_err(|why| match self.has_refused.get() {
            true => Error::Form { wanted: EXACT_JSON, why: why.to_string() },
            false => why.into(),
        })
    }
}

/// Where in its value a part is.
#[derive(Clone, Copy)]
struct Place<'a> {
    writing: &'a Writing,
    depth: u8,
    is_in_some: bool,
}

impl Place<'_> {
    fn refusal<E: ser::Error>(self, why: impl std::fmt::Display) -> E {
        self.writing.has_refused.set(true);
        E::custom(why)
    }

    fn below<E: ser::Error>(self, levels: u8) -> Result<Self, E> {
        match self.depth + levels {
            depth @ ..=DEPTH_MAX => Ok(Self { depth, is_in_some: false, ..self }),
            _ => Err(self.refusal(format!("it is nested more than {DEPTH_MAX} deep"))),
        }
    }

    fn check_number<E: ser::Error>(self, number: f64) -> Result<(), E> {
        match number.is_finite() || broken!(NanWritten) {
            true => Ok(()),
            false => Err(self.refusal(format!("JSON has only finite numbers, and no {number}"))),
        }
    }
}

/// A part of a value, or what writes one.
struct Exact<'a, T>(T, Place<'a>);

impl<T: Serialize> Serialize for Exact<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Exact(serializer, self.1))
    }
}

/// Whether the order of a collection is chance. Any other order is a part of the value, and of recorded
/// calls.
fn is_hashed<C>() -> bool {
    let name = type_name::<C>().split('<').next().unwrap_or_default();
    (name.ends_with("::HashMap") || name.ends_with("::HashSet")) && !broken!(MapsUnsorted)
}

/// Passes methods on as they are.
macro_rules! unchanged {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

/// Passes on methods that begin this many levels of JSON.
macro_rules! nested {
    ($($method:ident($($name:ident: $type:ty),*) -> $writer:ident, $levels:literal;)*) => {$(
        type $writer = Exact<'a, S::$writer>;

        fn $method(self, $($name: $type),*) -> Result<Self::$writer, S::Error> {
            let place = self.1.below($levels)?;
            Ok(Exact(self.0.$method($($name),*)?, place))
        }
    )*};
}

type Name = &'static str;

impl<'a, S: Serializer> Serializer for Exact<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    unchanged! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_bytes(value: &[u8]);
        serialize_unit();
        serialize_unit_struct(name: Name);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    nested! {
        serialize_seq(len: Option<usize>) -> SerializeSeq, 1;
        serialize_tuple(len: usize) -> SerializeTuple, 1;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct, 1;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant, 2;
        serialize_map(len: Option<usize>) -> SerializeMap, 1;
        serialize_struct(name: Name, len: usize) -> SerializeStruct, 1;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant, 2;
    }

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        self.1.check_number(value.into())?;
        self.0.serialize_f32(value)
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        self.1.check_number(value)?;
        self.0.serialize_f64(value)
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        if self.1.is_in_some && self.1.writing.is_stored {
            return Err(self.1.refusal("`Some(None)` would be read as `None`"));
        }
        self.0.serialize_none()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_some(&Exact(value, Place { is_in_some: true, ..self.1 }))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_struct(name, &Exact(value, self.1))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_variant(name, index, variant, &Exact(value, self.1.below(1)?))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        let place = self.1.below(1)?;
        let items = items.into_iter().map(|item| Exact(item, place));
        if !is_hashed::<I>() {
            return self.0.collect_seq(items);
        }
        let mut items = Vec::from_iter(items);
        items.sort_by_cached_key(|item| serde_json::to_vec(item).ok());
        self.0.collect_seq(items)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<S::Ok, S::Error> {
        let place = self.1.below(1)?;
        let entries = entries.into_iter().map(|(key, value)| (key, Exact(value, place)));
        if !is_hashed::<I>() {
            return self.0.collect_map(entries);
        }
        let mut entries = Vec::from_iter(entries);
        entries.sort_by_cached_key(|(key, _)| serde_json::to_vec(key).ok());
        self.0.collect_map(entries)
    }
}

/// Lets the writers of arrays and objects write each part exactly.
macro_rules! parts {
    ($($writer:ident: $($method:ident($($field:ident)?)),*;)*) => {$(
        impl<S: ser::$writer> ser::$writer for Exact<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($field: Name,)? part: &T)
                -> Result<(), S::Error> {
                self.0.$method($($field,)? &Exact(part, self.1))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(field);
    SerializeStructVariant: serialize_field(field);
}
