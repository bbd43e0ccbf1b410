//! LOG SENSE data: supported log pages, temperature, informational exceptions (SPC-4 7.3), logical block provisioning (SBC-3).

use crate::cdb::LogSense;
use crate::error::ParseError;
use crate::sense::{AdditionalSense, Sense};
use crate::wire::{View, length_u16};

/// PAGE CODE values.
pub mod page_code {
    /// Supported log pages.
    pub const SUPPORTED_PAGES: u8 = 0x00;
    /// Logical block provisioning.
    pub const LOGICAL_BLOCK_PROVISIONING: u8 = 0x0c;
    /// Temperature.
    pub const TEMPERATURE: u8 = 0x0d;
    /// Informational exceptions.
    pub const INFORMATIONAL_EXCEPTIONS: u8 = 0x2f;
}

/// FORMAT AND LINKING 11b: a binary list parameter.
const LIST_BINARY: u8 = 0x03;

/// DS: the parameters of the page cannot be saved.
const DISABLE_SAVE: u8 = 0x80;

/// SCOPE of a resource count.
const DEDICATED_TO_UNIT: u8 = 1;
const SHARED_WITH_OTHER_UNITS: u8 = 2;

/// The space of a thin logical unit, in threshold sets of 2 to the power of THRESHOLD EXPONENT blocks.
///
/// The page must not get a third parameter before these two: Windows reads only 28 bytes of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappingResources {
    /// What the pool can still give to this or another logical unit. `None` leaves the parameter out.
    pub available_sets: Option<u32>,
    /// What this logical unit has mapped.
    pub used_sets: u32,
}

impl MappingResources {
    fn parameters(self) -> Vec<(u16, Vec<u8>)> {
        let count = |sets: u32, scope| [sets.to_be_bytes(), [scope, 0, 0, 0]].concat();
        let available = self
            .available_sets
            .map(|sets| (1, count(sets, SHARED_WITH_OTHER_UNITS)));
        let used = (2, count(self.used_sets, DEDICATED_TO_UNIT));
        available.into_iter().chain([used]).collect()
    }
}

/// What the log pages tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogData {
    /// The informational exception that exists; [`AdditionalSense::NONE`] for none.
    pub exception: AdditionalSense,
    /// Degrees Celsius; `None` where there is no sensor, and then there is no temperature page.
    pub temperature_celsius: Option<u8>,
    /// `None` if the logical unit has no page on logical block provisioning.
    pub resources: Option<MappingResources>,
}

impl LogData {
    fn pages(&self) -> Vec<u8> {
        let mut pages = vec![page_code::SUPPORTED_PAGES];
        if self.resources.is_some() {
            pages.push(page_code::LOGICAL_BLOCK_PROVISIONING);
        }
        if self.temperature_celsius.is_some() {
            pages.push(page_code::TEMPERATURE);
        }
        pages.push(page_code::INFORMATIONAL_EXCEPTIONS);
        pages
    }

    /// The log parameters of a page as (code, value); `None` for a page that does not exist.
    fn parameters(&self, page: u8) -> Option<Vec<(u16, Vec<u8>)>> {
        match page {
            page_code::LOGICAL_BLOCK_PROVISIONING => {
                self.resources.map(MappingResources::parameters)
            }
            page_code::TEMPERATURE => self
                .temperature_celsius
                .map(|celsius| vec![(0, vec![0, celsius])]),
            page_code::INFORMATIONAL_EXCEPTIONS => {
                let celsius = self.temperature_celsius.unwrap_or(0);
                Some(vec![(
                    0,
                    vec![self.exception.code, self.exception.qualifier, celsius, 0],
                )])
            }
            _ => None,
        }
    }
}

/// Builds the data for a LOG SENSE command, not yet cut to the allocation length. PC is not looked at: list parameters
/// have one value.
///
/// # Errors
/// INVALID FIELD IN CDB for SP, a page or subpage that does not exist, or a PARAMETER POINTER beyond the last parameter.
pub fn log_sense(command: &LogSense, log: &LogData) -> Result<Vec<u8>, Sense> {
    if command.save_parameters {
        return Err(Sense::invalid_field_in_cdb(1, Some(0)));
    }
    let subpages = match command.subpage_code {
        0x00 => false,
        0xff => true,
        _ => return Err(Sense::invalid_field_in_cdb(3, None)),
    };
    let mut body = Vec::new();
    if command.page_code == page_code::SUPPORTED_PAGES {
        if command.parameter_pointer != 0 {
            return Err(Sense::invalid_field_in_cdb(5, None));
        }
        if subpages {
            // The page 00h, subpage FFh list has both codes of each page, and itself.
            body.extend([0x00, 0x00, 0x00, 0xff]);
            body.extend(log.pages().iter().skip(1).flat_map(|&page| [page, 0x00]));
        } else {
            body = log.pages();
        }
    } else {
        let parameters = log
            .parameters(command.page_code)
            .ok_or(Sense::invalid_field_in_cdb(2, Some(5)))?;
        if subpages {
            return Err(Sense::invalid_field_in_cdb(3, None));
        }
        if parameters
            .iter()
            .all(|(code, _)| *code < command.parameter_pointer)
        {
            return Err(Sense::invalid_field_in_cdb(5, None));
        }
        for (code, value) in parameters
            .iter()
            .filter(|(code, _)| *code >= command.parameter_pointer)
        {
            body.extend(code.to_be_bytes());
            // Values are a few bytes long.
            body.extend([LIST_BINARY, value.len() as u8]);
            body.extend(value);
        }
    }
    let flags = match command.page_code {
        _ if subpages => 0x40, // SPF
        page_code::LOGICAL_BLOCK_PROVISIONING => DISABLE_SAVE,
        _ => 0,
    };
    let [high, low] = length_u16(body.len()).to_be_bytes();
    Ok([
        &[flags | command.page_code, command.subpage_code, high, low][..],
        &body,
    ]
    .concat())
}

/// A log page as an initiator reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPage {
    /// PAGE CODE.
    pub page_code: u8,
    /// SUBPAGE CODE.
    pub subpage_code: u8,
    /// Everything behind the header.
    pub body: Vec<u8>,
}

impl LogPage {
    /// Reads a log page; a page cut short by the allocation length is no error.
    ///
    /// # Errors
    /// The header is cut short.
    pub fn parse(data: &[u8]) -> Result<LogPage, ParseError> {
        let view = View::new(data, "log page");
        let length = usize::from(view.u16(2)?);
        let body = &data[4..data.len().min(4 + length)];
        Ok(LogPage {
            page_code: view.u8(0)? & 0x3f,
            subpage_code: view.u8(1)?,
            body: body.to_vec(),
        })
    }

    /// The complete log parameters, as (PARAMETER CODE, value).
    pub fn parameters(&self) -> Vec<(u16, &[u8])> {
        let mut parameters = Vec::new();
        let mut rest = &self.body[..];
        while let [high, low, _, length, tail @ ..] = rest {
            let Some((value, next)) = tail.split_at_checked(usize::from(*length)) else {
                break;
            };
            parameters.push((u16::from_be_bytes([*high, *low]), value));
            rest = next;
        }
        parameters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cdb::PageControl;

    const LOG: LogData = LogData {
        exception: AdditionalSense {
            code: 0x5d,
            qualifier: 1,
        },
        temperature_celsius: Some(30),
        resources: None,
    };

    fn sense(page_code: u8, subpage_code: u8, parameter_pointer: u16) -> Result<Vec<u8>, Sense> {
        sense_of(&LOG, page_code, subpage_code, parameter_pointer)
    }

    fn sense_of(
        log: &LogData,
        page_code: u8,
        subpage_code: u8,
        parameter_pointer: u16,
    ) -> Result<Vec<u8>, Sense> {
        let command = LogSense {
            save_parameters: false,
            page_control: PageControl::Changeable,
            page_code,
            subpage_code,
            parameter_pointer,
            allocation_length: 512,
        };
        log_sense(&command, log)
    }

    #[test]
    fn bytes_by_hand() {
        assert_eq!(sense(0x00, 0, 0), Ok(vec![0, 0, 0, 3, 0x00, 0x0d, 0x2f]));
        assert_eq!(
            sense(0x00, 0xff, 0),
            Ok(vec![0x40, 0xff, 0, 8, 0, 0, 0, 0xff, 0x0d, 0, 0x2f, 0])
        );
        assert_eq!(
            sense(0x0d, 0, 0),
            Ok(vec![0x0d, 0, 0, 6, 0, 0, 3, 2, 0, 30])
        );
        assert_eq!(
            sense(0x2f, 0, 0),
            Ok(vec![0x2f, 0, 0, 8, 0, 0, 3, 4, 0x5d, 1, 30, 0])
        );
        let page = LogPage::parse(&sense(0x2f, 0, 0).expect("valid")).expect("valid");
        assert_eq!(page.parameters(), [(0, &[0x5d, 1, 30, 0][..])]);
        assert!(LogPage::parse(&[0x2f, 0, 0]).is_err());
    }

    #[test]
    fn mapping_resources_by_hand() {
        let thin = |available_sets| LogData {
            resources: Some(MappingResources {
                available_sets,
                used_sets: 0x0506,
            }),
            ..LOG
        };
        let available = [0, 1, 3, 8, 1, 2, 3, 4, 2, 0, 0, 0];
        let used = [0, 2, 3, 8, 0, 0, 5, 6, 1, 0, 0, 0];
        let both = thin(Some(0x0102_0304));
        assert_eq!(
            sense_of(&both, 0x0c, 0, 0),
            Ok([&[0x8c, 0, 0, 24][..], &available, &used].concat())
        );
        let only_used = Ok([&[0x8c, 0, 0, 12][..], &used].concat());
        assert_eq!(sense_of(&both, 0x0c, 0, 2), only_used);
        assert_eq!(sense_of(&thin(None), 0x0c, 0, 0), only_used);
        assert_eq!(both.pages(), [0x00, 0x0c, 0x0d, 0x2f]);
        assert_eq!(
            sense(0x0c, 0, 0),
            Err(Sense::invalid_field_in_cdb(2, Some(5)))
        );
    }

    #[test]
    fn what_does_not_exist_is_refused() {
        assert_eq!(
            sense(0x10, 0, 0),
            Err(Sense::invalid_field_in_cdb(2, Some(5)))
        );
        assert_eq!(sense(0x2f, 1, 0), Err(Sense::invalid_field_in_cdb(3, None)));
        assert_eq!(sense(0x2f, 0, 1), Err(Sense::invalid_field_in_cdb(5, None)));
        let without = LogData {
            temperature_celsius: None,
            ..LOG
        };
        assert_eq!(without.pages(), [0x00, 0x2f]);
        assert_eq!(without.parameters(0x0d), None);
    }
}
