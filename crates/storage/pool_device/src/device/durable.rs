//! Durable writes. Unlike a flush, they cover no earlier write.

use block::join::{boxed, join_all};
use block::{BlockDevice, DataWrite, Written};
use bytes::Bytes;
use figures::Kind;

use super::{Device, Opened};
use crate::error::VolumeError;

impl<D: BlockDevice> Device<D> {
    /// See [`BlockDevice::write_durably`]. Nothing is confirmed if the device has failed since `incarnation` began. The caller's
    /// [`Device::flush_since`] then reports that.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn try_write_durably(
        &self,
        incarnation: u64,
        offset_bytes: u64,
        data: Bytes,
    ) -> Result<Written, VolumeError> {
        if !planted::keeps(planted::Rule::RealFlush) {
            return self
                .write(offset_bytes, data)
                .await
                .map(|()| Written::Durable);
        }
        let opened = self.opened("write")?;
        let length_bytes = data.len();
        let writing = opened.inner.write_durably(offset_bytes, data);
        let result = self.timed(Kind::Write, length_bytes, writing).await;
        opened.activity.note_durable_write();
        let bytes = offset_bytes..offset_bytes + length_bytes as u64;
        self.confirmed(&opened, incarnation, bytes, result)
    }

    /// See [`BlockDevice::write_remote`] and [`Device::try_write_durably`].
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn write_remote(
        &self,
        incarnation: u64,
        offset_bytes: u64,
        data: Bytes,
        mut how: DataWrite<'_>,
    ) -> Result<Written, VolumeError> {
        let (opened, wanted, length_bytes) = (self.opened("write")?, how.wanted, data.len());
        if !planted::keeps(planted::Rule::RealFlush) {
            how.wanted = Written::Cached;
        }
        let writing = opened.inner.write_remote(offset_bytes, data, how);
        let mut result = self.timed(Kind::Write, length_bytes, writing).await;
        if how.wanted.is_durable() {
            opened.activity.note_durable_write();
        } else {
            result = result.map(|_| wanted);
        }
        let bytes = offset_bytes..offset_bytes + length_bytes as u64;
        self.confirmed(&opened, incarnation, bytes, result)
    }

    /// Notes the end of a write, and returns how far it has come.
    fn confirmed(
        &self,
        opened: &Opened<D>,
        incarnation: u64,
        bytes: std::ops::Range<u64>,
        result: std::io::Result<Written>,
    ) -> Result<Written, VolumeError> {
        opened
            .failed_reads
            .note_write(bytes.start, bytes.end - bytes.start);
        let written = self.written(opened, result)?;
        let is_trusted = opened.incarnation == incarnation && opened.failed.get().is_none();
        Ok(written.min(Written::durable_if(is_trusted)))
    }

    /// Makes separate writes in any order, and returns when all are durable. They share one round trip and one flush.
    ///
    /// # Errors
    /// [`VolumeError::Device`], also when the device was reopened since `incarnation`. All writes have ended then too.
    pub async fn write_all_durably(
        &self,
        incarnation: u64,
        writes: impl IntoIterator<Item = (u64, Bytes)>,
    ) -> Result<(), VolumeError> {
        let write = |(at, data)| boxed(self.try_write_durably(incarnation, at, data));
        let mut least = Written::Durable;
        for written in join_all(writes.into_iter().map(write)).await {
            least = least.min(written?);
        }
        match least {
            Written::Durable => Ok(()),
            Written::Cached => self.flush_since(incarnation).await,
        }
    }

    /// Writes `data`, and returns when it is durable.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn write_durably(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        self.write_all_durably(self.incarnation(), [(offset_bytes, data)])
            .await
    }
}
