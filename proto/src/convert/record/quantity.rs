//! Parses Kubernetes quantities, such as `500m`, `2k`, `1.5Gi` or `1e3`, with integer arithmetic only.

/// The value of a quantity, as far as a quota needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    /// Less than zero.
    Negative,
    /// Positive, but not a whole number.
    Fraction,
    /// A whole number. Larger values saturate.
    Whole(u64),
}

/// The most digits that a quantity may have, so that the arithmetic cannot overflow.
const MAX_DIGITS: usize = 20;

/// Returns `None` if `text` is not a quantity.
pub fn parse(text: &str) -> Option<Quantity> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let end = unsigned.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(unsigned.len());
    let (number, suffix) = unsigned.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = Some(format!("{whole}{fraction}")).filter(|digits| digits.len() <= MAX_DIGITS)?;
    let (power_of_two, power_of_ten) = scale(suffix)?;
    let value = digits.parse::<u128>().ok()? << power_of_two;
    if value == 0 {
        return Some(Quantity::Whole(0));
    }
    if text.starts_with('-') {
        return Some(Quantity::Negative);
    }
    let exponent = i32::from(power_of_ten) - i32::try_from(fraction.len()).ok()?;
    let factor = 10_u128.saturating_pow(exponent.unsigned_abs());
    if exponent < 0 && !value.is_multiple_of(factor) {
        return Some(Quantity::Fraction);
    }
    let value = if exponent < 0 { value / factor } else { value.saturating_mul(factor) };
    Some(Quantity::Whole(u64::try_from(value).unwrap_or(u64::MAX)))
}

/// Returns the powers of two and of ten that a suffix multiplies by.
fn scale(suffix: &str) -> Option<(u32, i8)> {
    let binary = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"].into_iter().zip((10..).step_by(10));
    let decimal = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"].into_iter().zip((-9..=18).step_by(3));
    let mut named =
        binary.map(|(name, power)| (name, (power, 0))).chain(decimal.map(|(name, power)| (name, (0, power))));
    match named.find(|(name, _)| *name == suffix) {
        Some((_, powers)) => Some(powers),
        None => Some((0, suffix.strip_prefix(['e', 'E'])?.parse().ok()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::Quantity::{Fraction, Negative, Whole};
    use super::parse;

    #[test]
    fn parses_every_notation() {
        for (text, expected) in [
            ("10", Whole(10)),
            ("+1k", Whole(1_000)),
            ("1.5Ki", Whole(1_536)),
            ("2000m", Whole(2)),
            ("1e3", Whole(1_000)),
            ("1E", Whole(1_000_000_000_000_000_000)),
            ("99999999999999999999Ei", Whole(u64::MAX)),
            ("1e127", Whole(u64::MAX)),
            ("-0", Whole(0)),
            ("500m", Fraction),
            (".5", Fraction),
            ("1e-128", Fraction),
            ("-1", Negative),
        ] {
            assert_eq!(parse(text), Some(expected), "{text}");
        }
        for text in ["", "k", "ten", "1K", "1 k", "1.2.3", "--1", "1e", "1e1000", "1é"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
