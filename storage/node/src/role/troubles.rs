//! Tells the engines what keeps this node from working. They show that in the status of the cluster.

use halfmoon_wire::StoreTroubles;

use super::Core;
use crate::disk::Disk;

impl<D: Disk> Core<D> {
    /// Tells the engines if the node's troubles have changed.
    pub(super) fn watch_troubles(&mut self) {
        let troubles = StoreTroubles {
            shortage: self.room.shortage(),
            // The node goes on with these two.
            has_damaged_values: self.copying.has_damaged_values(),
            copy_stands_still: self.copying.stands_still(),
        };
        if std::mem::replace(&mut self.troubles, troubles) != troubles {
            self.tell_engines_of_store();
        }
    }
}
