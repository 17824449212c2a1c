//! Tests that encrypted data decrypts in its own location and in no other.

use super::names::NameKey;
use super::stripe::{StripeKey, encrypt};
use super::*;
use crate::types::sealed::{self, TAG_BYTES};
use crate::types::{Ino, OpSeq, Seal};

const ID: KeyId = KeyId { volume: VolumeId(2), birth: OpSeq(3) };

fn master() -> MasterKey {
    MasterKey(Secret([1; 32]))
}

/// The expected values come from OpenSSL, through Python's `cryptography` package.
#[test]
fn encrypted_blocks_and_names_match_reference_vectors() {
    assert_eq!(format!("{:032x}", master().fingerprint()), "1419f280e4c4a8bbf5c78a469b7ace31");
    let mut block = HEX.decode(b"4d48dd06956d2efb3aa62d97329487fbca8484a53f").unwrap();
    let tag = block.split_off(5);
    let key = StripeKey::new(&master().of_contents(ID), &Seal { key: ID, salt: [4; 16] });
    assert!(key.decrypt(5, &mut block, &tag) && block == b"okapi");
    let name = NameKey::new(&master().of_names(ID.volume)).encrypt_name(Ino(6), b"okapi");
    assert_eq!(name, b"=47MHQn7dZXmvLhvdqHM9QvU6DifMtlV0aM-rUOAsMk4");
}

#[test]
fn a_block_decrypts_only_at_its_place_in_its_stripe() {
    let (key, content) = (master().of_contents(ID), vec![7; 2 * 4096 + 1]);
    let [(one, payload), (other, again)] = [(); 2].map(|()| {
        let mut payload = vec![0xee; sealed::payload_bytes(content.len() as u32) as usize];
        (StripeKey::new(&key, &encrypt((ID, &key), &content, &mut payload)), payload)
    });
    assert!(payload[..4096] != again[..4096] && payload[..4096] != payload[4096..8192]);
    assert!(payload[3 * (4096 + TAG_BYTES)..].iter().all(|byte| *byte == 0), "old memory");
    let (block, tag) = (&payload[4096..8192], &payload[3 * 4096 + TAG_BYTES..][..TAG_BYTES]);
    assert!(
        !one.decrypt(0, &mut block.to_vec(), tag) && !other.decrypt(1, &mut block.to_vec(), tag)
    );
    let [mut checked, mut unchecked] = [block.to_vec(), block.to_vec()];
    assert!(one.decrypt(1, &mut checked, tag));
    one.decrypt_unchecked(1, &mut unchecked);
    assert!(checked == content[..4096] && unchecked == checked);
}

#[test]
fn names_of_all_lengths_decrypt_in_their_directory_only() {
    let key = NameKey::new(&master().of_names(ID.volume));
    for length in 1..=255 {
        let plain = vec![length; length.into()];
        let name = key.encrypt_name(Ino(1), &plain);
        assert!(sealed::is_name(&name) && !sealed::is_name(&plain), "{length}");
        assert_eq!(key.decrypt_name(Ino(2), &name), None);
        assert_eq!(key.decrypt_target(Ino(1), &name[1..]), None);
        assert_eq!(sealed::text_bytes(&key.encrypt_target(Ino(1), &plain)), plain.len());
        assert_eq!(key.decrypt_name(Ino(1), &name), Some(plain));
    }
}

#[test]
fn a_key_that_was_typed_again_is_read_or_refused() {
    let file = master().to_file(ClusterId(9));
    let of_windows = format!("\u{feff}{}", file.replace('\n', " \r\n"));
    assert_eq!(MasterKey::from_file(&of_windows), Ok((ClusterId(9), master())));
    let in_groups = |size: usize, between: &str| {
        let line = |line: &str| {
            let groups = line.as_bytes().chunks(size).map(|group| str::from_utf8(group).unwrap());
            groups.collect::<Vec<_>>().join(between) + "\n"
        };
        file.lines().map(line).collect::<String>()
    };
    let labelled = |labels: [&str; 4]| {
        labels.iter().zip(file.lines()).map(|(label, line)| format!("{label} {line}\n")).collect()
    };
    for typed in [
        file.to_uppercase(),
        in_groups(4, " "),
        in_groups(2, ":"),
        in_groups(8, "-"),
        in_groups(40, "\n"),
        file.replace('0', "O").replace('1', "l"),
        format!("Key of the office, 20 Dec 2026\n{}added by Ada", *file),
        file.replace(FILE_MARK, ""),
        labelled(["1.", "2.", "3.", "4."]),
        labelled(["", "ID:", "Key:", "Fingerprint ="]),
        labelled([">"; 4]),
    ] {
        assert_eq!(MasterKey::from_file(&typed), Ok((ClusterId(9), master())), "{typed}");
    }
    for typo in ["0110", "010", "01é"] {
        assert_eq!(
            MasterKey::from_file(&file.replacen("0101", typo, 1)),
            Err(KeyFileError::Damaged)
        );
    }
    assert_eq!(MasterKey::from_file(""), Err(KeyFileError::NoKey));
    assert_eq!(format!("{:?}", master()), "MasterKey(Secret)");
}
