// Counts the visits of pages.
#include "app.hpp"

#include <string>

using halfmoon::Bytes, halfmoon::Ctx, halfmoon::Status, halfmoon::Txn;

// Counts a visit of the page that the input names, and returns the new count.
static Status count(Ctx &ctx, Bytes page) {
    uint64_t visits = 0;
    // The body runs again if another call has changed the count meanwhile.
    const Status status = ctx.transaction([&](Txn &txn) -> Status {
        const auto old = txn.read("visits", page);
        if (old.is_absent()) {
            visits = 1;
        } else if (!old) {
            return old;
        } else if (const auto *count = old->view<uint64_t>()) {
            visits = *count + 1;
        } else {
            return txn.fail("the stored value is no count");
        }
        return txn.write("visits", page, Bytes::of(visits));
    });
    return status ? ctx.reply(std::to_string(visits)) : status;
}

halfmoon::App make_app() {
    halfmoon::App app;
    app.transactional_table("visits").function("count", count);
    return app;
}
