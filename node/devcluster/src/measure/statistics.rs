//! Medians and rounding of measured values.

/// Returns the median. For an even count it is the mean of the two middle values.
pub fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    match values.len() % 2 {
        0 => Some((values[values.len() / 2 - 1] + upper) / 2.0),
        _ => Some(upper),
    }
}

/// Like [`median`], but returns the upper of two middle values, which was really measured. Returns 0 if there are no values.
pub fn upper_median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Rounds to three significant digits. Repeated measurements already differ in the third.
pub fn rounded(value: f64) -> f64 {
    if value <= 0.0 {
        return 0.0;
    }
    let digits = 2 - value.log10().floor() as i32;
    let factor = 10_f64.powi(digits);
    (value * factor).round() / factor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_even_and_empty_input() {
        assert_eq!(median([5.0, 1.0, 3.0].into_iter()), Some(3.0));
        assert_eq!(median([4.0, 1.0].into_iter()), Some(2.5));
        assert_eq!(median([].into_iter()), None);
    }

    #[test]
    fn three_digits_are_kept() {
        let results = [0.0, 0.012_345, 1.0, 9.996, 12.345, 98_765.0].map(rounded);
        assert_eq!(results, [0.0, 0.0123, 1.0, 10.0, 12.3, 98_800.0]);
    }

    #[test]
    fn the_upper_median_does_not_interpolate() {
        assert_eq!(upper_median([4.0, 1.0].into_iter()), 4.0);
        assert_eq!(upper_median([].into_iter()), 0.0);
    }
}
