//! Forwards the [surveys](okapifs_protocol::wire::survey) of `okapifs diff`, `mirror` and `du`.

use data_encoding::HEXLOWER;

use super::Fs;
use crate::session::unpack;
use okapifs_protocol::types::Errno;
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_protocol::wire::survey::{Page, Step};
use okapifs_protocol::wire::{decode, encode};

impl Fs {
    /// Returns one page of a survey, with its names decrypted.
    pub async fn survey(&self, step: Step) -> Result<Page, Errno> {
        let mut page = unpack!(Answer::Survey, self.session.query(Query::Survey(step)).await)?;
        self.session.decrypt_page(&mut page).await?;
        Ok(page)
    }

    /// Like [`Self::survey`], for a step that is encoded in the name of an extended attribute.
    pub(super) async fn survey_attribute(&self, hex: &[u8]) -> Result<Vec<u8>, Errno> {
        let step = HEXLOWER.decode(hex).ok().and_then(|bytes| decode(&bytes).ok());
        Ok(encode(&self.survey(step.ok_or(Errno::Invalid)?).await?))
    }
}
