//! What the wrappers around connections have in common.

/// Implements the methods of [`skein_splice::Stream`] by those of the field `stream`.
macro_rules! delegate_to_stream {
    () => {
        fn set_reset_on_drop(&mut self, resets: bool) {
            self.stream.set_reset_on_drop(resets);
        }

        fn unacknowledged(&self) -> Option<usize> {
            self.stream.unacknowledged()
        }

        fn enable_keep_alive(&mut self) {
            self.stream.enable_keep_alive();
        }

        fn check(&mut self) -> std::io::Result<()> {
            self.stream.check()
        }
    };
}

pub(crate) use delegate_to_stream;
