//! The protobuf wire format: writes and reads the fields of a message, without a schema.

#[inline]
pub(super) fn varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends a length-delimited field.
#[doc(hidden)]
#[inline]
pub fn bytes(number: u32, value: &[u8], out: &mut Vec<u8>) {
    varint(u64::from(number) << 3 | 2, out);
    varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

/// Appends a varint field.
#[doc(hidden)]
pub fn integer(number: u32, value: i64, out: &mut Vec<u8>) {
    varint(u64::from(number) << 3, out);
    varint(value as u64, out);
}

/// Appends a 64-bit floating point field.
#[doc(hidden)]
pub fn double(number: u32, value: f64, out: &mut Vec<u8>) {
    varint(u64::from(number) << 3 | 1, out);
    out.extend_from_slice(&value.to_le_bytes());
}

/// The value of one field.
#[doc(hidden)]
#[derive(Debug)]
pub enum Part<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The fields of a message in their order.
#[doc(hidden)]
#[derive(Debug)]
pub struct Parts<'a>(pub &'a [u8]);

impl<'a> Parts<'a> {
    /// Reads one varint; `None` if the input ends inside it.
    pub(super) fn varint(&mut self) -> Option<u64> {
        let (mut number, mut shift) = (0u64, 0);
        loop {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte & 0x80 == 0 {
                return Some(number);
            }
            shift += 7;
        }
    }

    fn part(&mut self) -> Option<(u32, Part<'a>)> {
        let key = self.varint()?;
        let take = |parts: &mut Self, length: usize| {
            let (value, rest) = parts.0.split_at_checked(length)?;
            parts.0 = rest;
            Some(value)
        };
        let part = match key & 7 {
            0 => Part::Number(self.varint()?),
            1 => Part::Number(u64::from_le_bytes(take(self, 8)?.try_into().ok()?)),
            2 => {
                let length = usize::try_from(self.varint()?).ok()?;
                Part::Bytes(take(self, length)?)
            }
            5 => Part::Number(u64::from(u32::from_le_bytes(
                take(self, 4)?.try_into().ok()?,
            ))),
            _ => return None,
        };
        Some(((key >> 3) as u32, part))
    }
}

impl<'a> Iterator for Parts<'a> {
    type Item = Result<(u32, Part<'a>), String>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let part = self.part();
        if part.is_none() {
            self.0 = &[];
        }
        Some(part.ok_or_else(|| "unexpected EOF".to_owned()))
    }
}
