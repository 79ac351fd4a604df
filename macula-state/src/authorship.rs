//! Memory usage by the node that has written the data.

/// Bytes by [author](crate::actor::Actor::node), sorted. Authors without any have no entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct BytesByAuthor(Vec<(u64, usize)>);

impl BytesByAuthor {
    pub(crate) fn get(&self, author: u64) -> usize {
        self.position(author).map_or(0, |at| self.0[at].1)
    }

    pub(crate) fn entries(&self) -> &[(u64, usize)] {
        &self.0
    }

    pub(crate) fn add(&mut self, author: u64, bytes: usize) {
        match self.position(author) {
            Ok(at) => self.0[at].1 += bytes,
            Err(at) => self.0.insert(at, (author, bytes)),
        }
    }

    pub(crate) fn subtract(&mut self, author: u64, bytes: usize) {
        let Ok(at) = self.position(author) else { return };
        self.0[at].1 -= bytes;
        if self.0[at].1 == 0 {
            self.0.remove(at);
        }
    }

    fn position(&self, author: u64) -> Result<usize, usize> {
        self.0.binary_search_by_key(&author, |(author, _)| *author)
    }
}
