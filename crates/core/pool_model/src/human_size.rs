//! Sizes as people read them.

use std::fmt;

/// Prints a size for people, exactly where a unit fits and else with one or two decimals (`10 GiB`, `1.50 GiB`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HumanSize(pub u64);

impl fmt::Display for HumanSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [(&str, u32); 6] = [
            ("EiB", 60),
            ("PiB", 50),
            ("TiB", 40),
            ("GiB", 30),
            ("MiB", 20),
            ("KiB", 10),
        ];
        for (unit, shift) in UNITS {
            let one = 1_u64 << shift;
            if self.0 >= one {
                let text = if self.0.is_multiple_of(one) {
                    format!("{} {unit}", self.0 >> shift)
                } else {
                    // Rounded down, so that the size is never overstated.
                    let hundredths =
                        (u128::from(self.0 & (one - 1)) * 100 / u128::from(one)) as u64;
                    format!("{}.{hundredths:02} {unit}", self.0 >> shift)
                };
                return f.pad(&text);
            }
        }
        f.pad(&format!("{} B", self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_for_people() {
        assert_eq!(HumanSize(0).to_string(), "0 B");
        assert_eq!(HumanSize(1023).to_string(), "1023 B");
        assert_eq!(HumanSize(10 << 30).to_string(), "10 GiB");
        assert_eq!(HumanSize(3 << 29).to_string(), "1.50 GiB");
        assert_eq!(HumanSize((1 << 40) - 1).to_string(), "1023.99 GiB");
        assert_eq!(HumanSize(u64::MAX).to_string(), "15.99 EiB");
    }
}
