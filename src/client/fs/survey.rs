//! Forwards the [surveys](crate::wire::survey) of `okapifs diff`, `mirror` and `du`.

use data_encoding::HEXLOWER;

use super::Fs;
use crate::client::session::unpack;
use crate::types::Errno;
use crate::wire::queries::{Answer, Query};
use crate::wire::survey::{Page, Step};
use crate::wire::{decode, encode};

impl Fs {
    /// Returns one page of a survey, with its names decrypted.
    pub(crate) async fn survey(&self, step: Step) -> Result<Page, Errno> {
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
