//! [XAES-256-GCM](https://c2sp.org/XAES-256-GCM): AES-256-GCM with a nonce of 24 bytes, whose first half derives the key.
//! A ciphertext is the nonce, the encrypted text and the tag.

use aes::Aes256;
use aes::cipher::{BlockEncrypt as _, KeyInit as _};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::error::Unspecified;

pub(super) type LongNonce = [u8; 2 * NONCE_LEN];

pub(super) fn seal(
    key: &[u8; 32],
    nonce: &LongNonce,
    data: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>, Unspecified> {
    let (key, short_nonce) = derive(key, nonce)?;
    let mut text = plain.to_vec();
    key.seal_in_place_append_tag(short_nonce, Aad::from(data), &mut text)?;
    Ok([nonce, text.as_slice()].concat())
}

pub(super) fn open(key: &[u8; 32], data: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let (nonce, text) = sealed.split_first_chunk().ok_or(Unspecified)?;
    let (key, short_nonce) = derive(key, nonce)?;
    Ok(key.open_in_place(short_nonce, Aad::from(data), &mut text.to_vec())?.to_vec())
}

/// The key and the nonce for AES-256-GCM. Each half of the key is the CMAC of one block, with a counter, `X` and the
/// first half of the nonce.
fn derive(key: &[u8; 32], nonce: &LongNonce) -> Result<(LessSafeKey, Nonce), Unspecified> {
    let cipher = Aes256::new(key.into());
    let encrypt = |block: u128| {
        let mut block = block.to_be_bytes().into();
        cipher.encrypt_block(&mut block);
        u128::from_be_bytes(block.into())
    };
    let zero = encrypt(0);
    let subkey = (zero << 1) ^ ((zero >> 127) * 0x87);
    let (first_half, second_half) = nonce.split_at(NONCE_LEN);
    let halves = [1, 2].map(|counter| {
        let mut block = [0; 16];
        block[..4].copy_from_slice(&[0, counter, b'X', 0]);
        block[4..].copy_from_slice(first_half);
        encrypt(u128::from_be_bytes(block) ^ subkey).to_be_bytes()
    });
    let key = UnboundKey::new(&AES_256_GCM, halves.as_flattened())?;
    Ok((LessSafeKey::new(key), Nonce::try_assume_unique_for_key(second_half)?))
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    #[test]
    fn ciphertexts_match_the_vectors_of_the_specification() {
        let nonce = b"ABCDEFGHIJKLMNOPQRSTUVWX";
        let plain = b"XAES-256-GCM";
        for (key, data, expected) in [
            ([1; 32], "", "ce546ef63c9cc60765923609b33a9a1974e96e52daf2fcf7075e2271"),
            ([3; 32], "c2sp.org/XAES-256-GCM", "986ec1832593df5443a179437fd083bf3fdb41abd740a21f71eb769d"),
        ] {
            let sealed = seal(&key, nonce, data.as_bytes(), plain).unwrap();
            assert_eq!(HEXLOWER.encode(sealed.strip_prefix(nonce).unwrap()), expected);
            assert_eq!(open(&key, data.as_bytes(), &sealed).unwrap(), plain);
            assert!(open(&key, b"other", &sealed).is_err() && open(&key, b"", &sealed[..30]).is_err());
        }
    }
}
