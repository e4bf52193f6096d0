//! `[skein]`: the runtime, the user and the addresses of an app.

use crate::model::{Addresses, Runtime, SkeinSection};
use crate::report::Report;
use crate::value::{Fields, Item};

const RUNTIMES: [(&str, Runtime); 2] = [("auto", Runtime::Auto), ("image", Runtime::Image)];
const ADDRESSES: [(&str, Addresses); 3] =
    [("public", Addresses::Public), ("private", Addresses::Private), ("both", Addresses::Both)];

pub(super) fn skein(mut fields: Fields<'_>, report: &mut Report<'_>) -> SkeinSection {
    let runtime = fields.take("runtime").and_then(|item| choice(&item, RUNTIMES, report));
    let user = fields.take_filled("user").and_then(|item| item.scalar("a user's name or number", report));
    let addresses = fields.take("addresses").and_then(|item| choice(&item, ADDRESSES, report));
    fields.finish(report);
    SkeinSection { runtime, user, addresses }
}

fn choice<T: Copy, const N: usize>(
    item: &Item<'_>,
    all: [(&str, T); N],
    report: &mut Report<'_>,
) -> Option<T> {
    let chosen = item.one_of(&all.map(|(name, _)| name), report)?;
    all.into_iter().find_map(|(name, value)| (name == chosen).then_some(value))
}
