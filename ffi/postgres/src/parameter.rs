//! Gives each parameter the type of its value in Rust.
//!
//! The driver would ask the server for the types. That takes a round trip, and a prepared statement with a
//! name, which PgBouncer may not keep.

use bytes::BytesMut;
use futures_util::future::join3;
use tokio_postgres::Client;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, WrongType, to_sql_checked};

use crate::Parameters;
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

/// The types of times with a zone, each with the type without one.
const WITHOUT_ZONE: &[(Type, Type)] =
    &[(Type::TIMESTAMPTZ, Type::TIMESTAMP), (Type::TIMESTAMPTZ_ARRAY, Type::TIMESTAMP_ARRAY)];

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

/// Gives a time the type `timestamp` where its statement wants that. The server would otherwise convert it by
/// the session's zone, and reading it would not convert it back. Both types have the same bytes.
pub(crate) async fn fit_times(
    client: &Client,
    statement: &str,
    values: Parameters<'_>,
    encoded: &mut [Parameter],
) -> Result<(), tokio_postgres::Error> {
    let mut open = Vec::new();
    let mut kinds: Vec<Type> = encoded.iter().map(|parameter| parameter.kind.clone()).collect();
    for (at, (kind, value)) in kinds.iter_mut().zip(values).enumerate() {
        let other = WITHOUT_ZONE.iter().find(|(zoned, _)| zoned == kind).map(|(_, other)| other);
        if let Some(other) =
            other.filter(|it| value.to_sql_checked(it, &mut BytesMut::new()).is_ok())
        {
            *kind = Type::UNKNOWN;
            open.push((at, other));
        }
    }
    if open.is_empty() {
        return Ok(());
    }

    // The server may not find out the type. The three requests take one round trip.
    let (saved, prepared, restored) = join3(
        client.batch_execute("savepoint halfmoon_types"),
        client.prepare_typed(statement, &kinds),
        client.batch_execute("rollback to halfmoon_types; release halfmoon_types"),
    )
    .await;
    for (at, other) in open {
        if prepared.as_ref().is_ok_and(|prepared| prepared.params().get(at) == Some(other)) {
            encoded[at].kind = other.clone();
        }
    }
    saved.and(restored)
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
