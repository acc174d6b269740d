//! The key with which engines encrypt secrets, by ChaCha20-Poly1305.
//!
//! ```text
//! sealed value:  id of the key u64 | nonce, 12 bytes | encrypted value | tag, 16 bytes
//! ```
//!
//! The associated data is the secret's full name. So a sealed value opens under no other name, and in no
//! other namespace.

use std::fmt;
use std::str::FromStr;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// The key with which engines encrypt secrets. Its text is 64 hexadecimal digits.
#[derive(Clone)]
pub struct SecretsKey([u8; 32]);

/// A text is no key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a key is 64 hexadecimal digits in ASCII; `openssl rand -hex 32` makes one")]
pub struct BadKey;

/// Why a sealed value does not open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unopened {
    OtherKey,
    Damaged,
}

impl SecretsKey {
    /// Tells this key from others, and says nothing else about it.
    pub(super) fn id(&self) -> u64 {
        let hash = blake3::derive_key("halfmoon id of a key for secrets", &self.0);
        u64::from_le_bytes(*hash.first_chunk().expect("32 bytes have 8"))
    }

    /// Encrypts a value. `random` must not repeat.
    pub(super) fn seal(&self, name: &[u8], value: &[u8], random: u128) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = *random.to_le_bytes().first_chunk().expect("16 bytes have 12");
        let mut encrypted = value.to_vec();
        self.cipher()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(name),
                &mut encrypted,
            )
            .expect("a secret is far below the limit of the cipher");
        [&self.id().to_le_bytes()[..], &nonce, &encrypted].concat()
    }

    pub(super) fn open(&self, name: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unopened> {
        let (id, rest) = sealed.split_first_chunk().ok_or(Unopened::Damaged)?;
        let (nonce, encrypted) = rest.split_first_chunk().ok_or(Unopened::Damaged)?;
        if u64::from_le_bytes(*id) != self.id() {
            return Err(Unopened::OtherKey);
        }

        let (nonce, mut bytes) = (Nonce::assume_unique_for_key(*nonce), encrypted.to_vec());
        let value = self.cipher().open_in_place(nonce, Aad::from(name), &mut bytes);
        value.map(|value| value.to_vec()).map_err(|_unspecified| Unopened::Damaged)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("a key has 32 bytes"))
    }
}

impl FromStr for SecretsKey {
    type Err = BadKey;

    fn from_str(text: &str) -> Result<Self, BadKey> {
        let digits = text.trim_start_matches('\u{feff}').trim();
        blake3::Hash::from_hex(digits).map(|bytes| Self(bytes.into())).map_err(|_not_hex| BadKey)
    }
}

impl fmt::Debug for SecretsKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretsKey").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(digits: &str) -> SecretsKey {
        digits.repeat(32).parse().unwrap()
    }

    #[test]
    fn a_value_opens_only_whole_with_its_key_and_under_its_name() {
        let sealed = key("ab").seal(b"shop.pay", b"value", 7);
        assert_eq!(key("ab").open(b"shop.pay", &sealed), Ok(b"value".to_vec()));
        assert_eq!(key("ab").open(b"bank.pay", &sealed), Err(Unopened::Damaged));
        assert_eq!(key("cd").open(b"shop.pay", &sealed), Err(Unopened::OtherKey));

        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert!(key("ab").open(b"shop.pay", &changed).is_err(), "{index}");
            assert!(key("ab").open(b"shop.pay", &sealed[..index]).is_err(), "{index}");
        }
    }

    #[test]
    fn a_key_is_read_as_editors_save_it() {
        let saved = format!("\u{feff}{}\r\n", "AB".repeat(32));
        assert_eq!(saved.parse::<SecretsKey>().unwrap().id(), key("ab").id());
        for bad in [String::new(), "ab".repeat(31), "xy".repeat(32)] {
            assert_eq!(bad.parse::<SecretsKey>().err(), Some(BadKey));
        }
    }
}
