//! Join tokens: the single string that a user pastes on a new machine to add it to a cluster.
//!
//! A token authenticates both sides. The new machine uses the **fingerprint** of the cluster's
//! certificate authority to verify that it has reached a monitor of that cluster. The cluster uses
//! the **secret** to verify the machine. The monitors store only a hash of the secret, so reading
//! their state does not help an attacker to join. The token's permissions and expiry time are
//! stored with the hash. The copies in the token itself are only informative.
//!
//! ```text
//! okapi1 BASE32( role:1  expires:8  fingerprint:16  secret:16  check:4 )        78 characters
//! ```
//!
//! `check` is the first bytes of the SHA-256 of the preceding fields, so a truncated token is
//! detected before any monitor is contacted. The encoding is lowercase Base32 (RFC 4648), which has
//! no character that a terminal treats as a word boundary.

use std::fmt;

use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;

use super::random;
use crate::types::{Timestamp, TokenHash, TokenRole};

/// The prefix of every token. The digit is the format version.
const MARK: &str = "okapi1";
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
const FINGERPRINT_BYTES: usize = 16;
const SECRET_BYTES: usize = 16;
const CHECK_BYTES: usize = 4;
const BODY_BYTES: usize = 1 + 8 + FINGERPRINT_BYTES + SECRET_BYTES;
/// The number of characters after `MARK`.
const LETTERS: usize = ((BODY_BYTES + CHECK_BYTES) * 8).div_ceil(5);

/// First half of the SHA-256 of an authority's certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fingerprint([u8; FINGERPRINT_BYTES]);

/// An invitation to join a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The role of the machine that joins with this token.
    pub role: TokenRole,
    /// The token cannot be redeemed after this time.
    pub expires: Timestamp,
    /// The fingerprint of the cluster's authority.
    pub authority: Fingerprint,
    secret: [u8; SECRET_BYTES],
}

/// The reason why a text cannot be parsed as a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    /// The text lacks a token's prefix.
    #[error("that is not a token: one begins with okapi1, and `okapifs token new` makes it")]
    NoToken,
    /// The token was created by a later version.
    #[error("the token was made by a later version of okapifs: update this one")]
    OtherVersion,
    /// A part is missing or wrong.
    #[error("a part of the token is missing or wrong: copy all of it again")]
    Damaged,
}

impl Fingerprint {
    /// The fingerprint of a certificate.
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        let hash = digest(&SHA256, certificate);
        Self(hash.as_ref()[..FINGERPRINT_BYTES].try_into().expect("SHA-256 is longer"))
    }
}

impl Token {
    /// Creates a token with a random secret.
    ///
    /// # Panics
    ///
    /// If the system's random number generator fails.
    pub fn new(role: TokenRole, expires: Timestamp, authority: Fingerprint) -> Self {
        let mut secret = [0; SECRET_BYTES];
        random::fill(&mut secret);
        Self { role, expires, authority, secret }
    }

    /// Returns the hash that the cluster stores instead of the secret.
    pub fn hash(&self) -> TokenHash {
        TokenHash::of_secret(&self.secret)
    }

    /// Returns the secret that a joining machine presents to the monitors.
    pub fn secret(&self) -> Vec<u8> {
        self.secret.to_vec()
    }

    /// Finds a token in pasted text. The token may be broken up by line breaks, spaces and quotes,
    /// and surrounded by other words.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.to_ascii_lowercase();
        let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).collect();
        let mut error = TokenError::NoToken;
        for first in 0..words.len() {
            let mut joined = String::new();
            for word in &words[first..] {
                if joined.len() < MARK.len() + LETTERS {
                    joined.push_str(word);
                }
            }
            match Self::of_word(&joined) {
                Ok(token) => return Ok(token),
                Err(TokenError::NoToken) => {}
                Err(other) => error = other,
            }
        }
        Err(error)
    }

    fn of_word(word: &str) -> Result<Self, TokenError> {
        let version = word.strip_prefix("okapi").and_then(|rest| rest.split_at_checked(1));
        let rest = match version {
            Some(("1" | "l", rest)) => rest,
            Some((digit, _)) if digit.parse::<u8>().is_ok() => {
                return Err(TokenError::OtherVersion);
            }
            _ => return Err(TokenError::NoToken),
        };
        // The alphabet lacks these digits because they resemble letters.
        let rest = rest.replace('0', "o").replace('1', "l").replace('8', "b");
        let bytes = from_base32(&rest).ok_or(TokenError::Damaged)?;
        let (body, check) = bytes.split_at_checked(BODY_BYTES).ok_or(TokenError::Damaged)?;
        if check != check_of(body) {
            return Err(TokenError::Damaged);
        }
        let role = match body[0] {
            0 => TokenRole::Node,
            1 => TokenRole::Client,
            _ => return Err(TokenError::OtherVersion),
        };
        let (seconds, rest) = body[1..].split_first_chunk().expect("the length was checked");
        let (authority, secret) = rest.split_first_chunk().expect("the length was checked");
        Ok(Self {
            role,
            expires: Timestamp { seconds: i64::from_be_bytes(*seconds), nanos: 0 },
            authority: Fingerprint(*authority),
            secret: secret.try_into().expect("the length was checked"),
        })
    }
}

impl TokenHash {
    /// The hash of a secret.
    pub fn of_secret(secret: &[u8]) -> Self {
        Self(digest(&SHA256, secret).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// Prints the whole token, including its secret. Show it only to the intended recipient.
impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            TokenRole::Node => 0,
            TokenRole::Client => 1,
        };
        let mut bytes = vec![role];
        bytes.extend(self.expires.seconds.to_be_bytes());
        bytes.extend(self.authority.0);
        bytes.extend(self.secret);
        bytes.extend(check_of(&bytes));
        write!(f, "{MARK}{}", to_base32(&bytes))
    }
}

/// Omits the secret.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("role", &self.role).field("expires", &self.expires).finish()
    }
}

fn check_of(body: &[u8]) -> [u8; CHECK_BYTES] {
    digest(&SHA256, body).as_ref()[..CHECK_BYTES].try_into().expect("SHA-256 is longer")
}

fn to_base32(bytes: &[u8]) -> String {
    let mut text = String::new();
    let (mut bits, mut count) = (0u32, 0);
    for byte in bytes {
        bits = bits << 8 | u32::from(*byte);
        count += 8;
        while count >= 5 {
            count -= 5;
            text.push(char::from(ALPHABET[(bits >> count & 31) as usize]));
        }
    }
    if count > 0 {
        text.push(char::from(ALPHABET[(bits << (5 - count) & 31) as usize]));
    }
    text
}

fn from_base32(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let (mut bits, mut count) = (0u32, 0);
    for letter in text.bytes() {
        let value = ALPHABET.iter().position(|known| *known == letter)?;
        bits = bits << 5 | u32::try_from(value).expect("below 32");
        count += 5;
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count & 0xff) as u8);
        }
    }
    // The leftover bits must be zero, so that each value has only one encoding.
    (count < 5 && bits & ((1 << count) - 1) == 0).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        let authority = Fingerprint::of(&CertificateDer::from(vec![7; 100]));
        let expires = Timestamp { seconds: 1_795_450_536, nanos: 0 };
        Token::new(TokenRole::Client, expires, authority)
    }

    #[test]
    fn a_token_is_read_as_it_is_written() {
        let token = token();
        let text = token.to_string();
        assert_eq!(Token::parse(&text), Ok(token.clone()));
        assert_eq!(Token::parse(&format!(" {}\n", text.to_uppercase())), Ok(token.clone()));
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric()), "{text}");
        assert_eq!(token.hash(), TokenHash::of_secret(&token.secret()));
        assert!(!format!("{token:?}").contains("secret"));
    }

    #[test]
    fn a_token_is_read_as_it_is_pasted() {
        let token = token();
        let text = token.to_string();
        let (head, tail) = text.split_at(40);
        for pasted in [
            format!("{head}\r\n  {tail}"),
            format!("{head}\\\n{tail}"),
            format!("> {head}=\n> {tail}"),
            format!("\u{feff}“{head}\u{200b}{tail}”."),
            format!("okapifs join okapi1:7001 {text}\ntoken 12ab expires at noon"),
            format!("{MARK} {}", text[MARK.len()..].replace('o', "0").replace('l', "1")),
        ] {
            assert_eq!(Token::parse(&pasted), Ok(token.clone()), "{pasted}");
        }
    }

    #[test]
    fn a_token_of_which_a_part_was_lost_is_noticed() {
        let text = token().to_string();
        for length in MARK.len()..text.len() {
            assert_eq!(Token::parse(&text[..length]), Err(TokenError::Damaged), "{length}");
        }
        for at in MARK.len()..text.len() {
            let mut letters = text.clone().into_bytes();
            letters[at] = if letters[at] == b'a' { b'b' } else { b'a' };
            let changed = String::from_utf8(letters).unwrap();
            Token::parse(&changed).expect_err(&changed);
        }
        assert_eq!(Token::parse(&format!("{text}a")), Err(TokenError::Damaged));
        assert_eq!(Token::parse("okapi2abc"), Err(TokenError::OtherVersion));
        assert_eq!(Token::parse("secret"), Err(TokenError::NoToken));
    }
}
