//! The keys in the tree of a sorted set. A position is an encoded score followed by a member, so that positions sort
//! in the order of the set.

/// The length of an encoded score.
pub(super) const SCORE_LEN: usize = 8;
/// A bound above all positions. It is the encoding of a NaN.
const END: [u8; SCORE_LEN] = [0xff; SCORE_LEN];
const SIGN: u64 = 1 << 63;

/// Encodes a score without loss, except that -0 becomes 0.
pub(super) fn encode_score(score: f64) -> [u8; SCORE_LEN] {
    let bits = if score == 0.0 { 0 } else { score.to_bits() };
    (if bits & SIGN == 0 { bits | SIGN } else { !bits }).to_be_bytes()
}

/// Decodes the score at the start of `position`. Returns NaN if `position` is too short.
pub(super) fn score_of(position: &[u8]) -> f64 {
    let bits = u64::from_be_bytes(*position.first_chunk().unwrap_or(&END));
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN })
}

pub(super) fn position(score: f64, member: &[u8]) -> Vec<u8> {
    [&encode_score(score), member].concat()
}

/// Returns the smallest bound that is greater than every position that starts with `prefix`.
pub(super) fn successor(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => END.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_scores_keep_their_order_and_value() {
        let scores = [f64::NEG_INFINITY, -1.5, -5e-324, 0.0, 5e-324, 7_205_759_403_792_793.0, f64::INFINITY];
        assert!(scores.map(encode_score).is_sorted_by(|left, right| left < right));
        assert_eq!(scores.map(|score| score_of(&position(score, b"member"))), scores);
        assert_eq!(encode_score(-0.0), encode_score(0.0));
    }
}
