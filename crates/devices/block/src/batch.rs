//! Reads and writes that are asked for together: see [`BlockDevice::batch_now`](crate::BlockDevice::batch_now).

/// The most reads and writes of one batch.
pub const BATCH_MAX: usize = 32;

/// The memory of a read or write.
#[derive(Debug)]
pub enum Data<'a> {
    /// To be filled.
    Read(&'a mut [u8]),
    /// To be written.
    Write(&'a [u8]),
}

/// One read or write of a batch.
#[derive(Debug)]
pub struct Batched<'a> {
    /// Where it begins.
    pub offset_bytes: u64,
    /// What it moves.
    pub data: Data<'a>,
    /// `false` when it is given; set when all of it has been done.
    pub is_done: &'a mut bool,
}

impl Batched<'_> {
    /// How much it moves.
    #[inline]
    pub fn length_bytes(&self) -> usize {
        match &self.data {
            Data::Read(buf) => buf.len(),
            Data::Write(data) => data.len(),
        }
    }

    /// Whether it is a write.
    #[inline]
    pub fn writes(&self) -> bool {
        matches!(self.data, Data::Write(_))
    }

    /// The same read or write, at the place that it has one layer below.
    pub fn at(&mut self, offset_bytes: u64) -> Batched<'_> {
        Batched {
            offset_bytes,
            data: match &mut self.data {
                Data::Read(buf) => Data::Read(buf),
                Data::Write(data) => Data::Write(data),
            },
            is_done: self.is_done,
        }
    }
}
