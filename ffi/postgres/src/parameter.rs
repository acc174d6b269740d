//! Gives each parameter the type of its value in Rust.
//!
//! The driver would ask the server for the types. That takes a round trip, and a prepared statement with a
//! name, which PgBouncer may not keep.

use bytes::BytesMut;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, WrongType, to_sql_checked};

use crate::failure::Failure;

/// A value gets the first type that it can have. `UNKNOWN` is that of texts: the server reads them as it
/// reads literals, so they can also stand for a date, a decimal number or an enum.
#[rustfmt::skip]
const TYPES: &[Type] = &[
    Type::UNKNOWN, Type::INT8, Type::INT4, Type::BOOL, Type::BYTEA, Type::FLOAT8, Type::INT2, Type::FLOAT4,
    Type::TIMESTAMPTZ, Type::TIMESTAMP, Type::DATE, Type::TIME, Type::UUID, Type::JSONB, Type::NUMERIC,
    Type::INET, Type::OID, Type::CHAR,
    Type::TEXT_ARRAY, Type::INT8_ARRAY, Type::INT4_ARRAY, Type::BOOL_ARRAY, Type::BYTEA_ARRAY,
    Type::FLOAT8_ARRAY, Type::INT2_ARRAY, Type::FLOAT4_ARRAY, Type::TIMESTAMPTZ_ARRAY, Type::TIMESTAMP_ARRAY,
    Type::DATE_ARRAY, Type::UUID_ARRAY, Type::JSONB_ARRAY, Type::NUMERIC_ARRAY,
];

/// The error that the trait `ToSql` prescribes.
type EncodeError = Box<dyn std::error::Error + Send + Sync>;

/// The value of a parameter, encoded.
#[derive(Debug)]
pub(crate) struct Parameter {
    pub(crate) kind: Type,
    /// `None` is null.
    bytes: Option<BytesMut>,
}

impl Parameter {
    /// `number` counts from 1, as in `$1`.
    pub(crate) fn new(number: usize, value: &dyn ToSql) -> Result<Self, Failure> {
        for kind in TYPES {
            let mut bytes = BytesMut::new();
            match value.to_sql_checked(kind, &mut bytes) {
                Ok(IsNull::No) => return Ok(Self { kind: kind.clone(), bytes: Some(bytes) }),
                Ok(IsNull::Yes) => return Ok(Self { kind: kind.clone(), bytes: None }),
                Err(error) if error.is::<WrongType>() => {}
                Err(error) => return Err(Failure::Refused(format!("${number}: {error}").into())),
            }
        }
        Err(Failure::Trouble(format!("${number} has none of the usual types; pass it as a text")))
    }
}

impl ToSql for Parameter {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, EncodeError> {
        let Some(bytes) = &self.bytes else { return Ok(IsNull::Yes) };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, kind: &Type) -> Format {
        if *kind == Type::UNKNOWN { Format::Text } else { Format::Binary }
    }

    to_sql_checked!();
}
