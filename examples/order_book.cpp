// The order books of order_book.rs, in C++: the same functions, inputs and values. An order reads its book of
// 4 MiB in place, and only the 64 bytes that it changes travel and are flushed.
//
// With the packages halfmoon-dev and nlohmann-json3-dev:
//
//     c++ -std=c++17 -O2 -g order_book.cpp $(pkg-config --cflags --libs halfmoon) -o order_book
//     halfmoon deploy order_book
//     halfmoon invoke open '"ACME"'
//     halfmoon invoke order '{"book": "ACME", "side": "sell", "cents": 9950, "shares": 30}'
#include <algorithm>
#include <cstring>
#include <optional>
#include <string>

#include <halfmoon.hpp>
#include <nlohmann/json.hpp>

using halfmoon::Bytes, halfmoon::Ctx, halfmoon::Status, halfmoon::Txn;
using nlohmann::json;

namespace {

constexpr const char *BOOKS = "books";
// A book has a level for each price in cents. The level of the price 0 has the sums of all others.
constexpr size_t LEVELS = 1U << 17U;

// The orders at one price.
struct Level {
    uint64_t orders;
    // Shares that wait for a seller.
    uint64_t bid;
    // Shares that wait for a buyer.
    uint64_t offered;
    uint64_t traded;
};

struct Order {
    std::string book;
    bool is_buy;
    size_t cents;
    uint64_t shares;
};

// Input that is not JSON becomes a value of no type.
json parse(Bytes input) { return json::parse(input.text(), nullptr, false); }

std::optional<Order> parse_order(Bytes input) {
    json fields = parse(input);
    if (!fields.is_object()) {
        return std::nullopt;
    }
    const json &book = fields["book"], &side = fields["side"];
    const json &cents = fields["cents"], &shares = fields["shares"];
    if (!book.is_string() || (side != "buy" && side != "sell") || !cents.is_number_unsigned() ||
        !shares.is_number_unsigned() || shares.get<uint64_t>() > UINT32_MAX) {
        return std::nullopt;
    }
    return Order{book.get<std::string>(), side == "buy", cents.get<size_t>(), shares.get<uint64_t>()};
}

// A level after an order, of which `traded` shares have found the other side.
Level after(Level level, const Order &order, uint64_t traded) {
    (order.is_buy ? level.bid : level.offered) += order.shares - traded;
    (order.is_buy ? level.offered : level.bid) -= traded;
    level.orders += 1;
    level.traded += traded;
    return level;
}

// The levels of a book that was read. Null if there is no such book.
const Level *levels_of(const halfmoon::Result<halfmoon::Value> &book) {
    const auto levels = book ? book->views<Level>() : std::nullopt;
    return levels && levels->size() == LEVELS ? levels->data() : nullptr;
}

std::string no_book(const std::string &name) { return "the book " + name + " is not open"; }

// Opens an empty book, unless it exists. The book is built where it is sent from.
Status open_book(Ctx &ctx, Bytes input) {
    const json parsed = parse(input);
    if (!parsed.is_string()) {
        return ctx.fail("the input is the name of a book, in quotes");
    }
    const auto name = parsed.get<std::string>();
    const Status status = ctx.transaction([&](Txn &txn) -> Status {
        if (const auto book = txn.read(BOOKS, name); !book.is_absent()) {
            return book;
        }
        auto draft = txn.draft<Level>(LEVELS);
        if (!draft) {
            return draft;
        }
        std::fill(draft->begin(), draft->end(), Level{});
        return txn.write_draft(BOOKS, name, *std::move(draft));
    });
    return status ? ctx.reply("null") : status;
}

// Enters an order. Returns how many of its shares have traded.
Status enter_order(Ctx &ctx, Bytes input) {
    const auto order = parse_order(input);
    if (!order) {
        return ctx.fail("an order has a book, a side, cents and shares");
    }
    if (order->cents < 1 || order->cents >= LEVELS) {
        return ctx.fail("a price is 1 to " + std::to_string(LEVELS - 1) + " cents");
    }

    uint64_t traded = 0;
    const Status status = ctx.transaction([&](Txn &txn) -> Status {
        const auto book = txn.read(BOOKS, order->book);
        const Level *levels = levels_of(book);
        if (levels == nullptr) {
            return book || book.is_absent() ? txn.fail(no_book(order->book)) : Status(book);
        }
        const Level &level = levels[order->cents];
        traded = std::min(order->shares, order->is_buy ? level.offered : level.bid);

        const auto change = [&](size_t index) {
            const Level changed = after(levels[index], *order, traded);
            return txn.write_at(BOOKS, order->book, index * sizeof(Level), Bytes::of(changed));
        };
        const Status first = change(order->cents);
        return first ? change(0) : first;
    });
    return status ? ctx.reply(std::to_string(traded)) : status;
}

// Checks that the levels of a book add up to its sums, and that no trade was missed. Returns the sums.
Status audit(Ctx &ctx, Bytes input) {
    const json parsed = parse(input);
    if (!parsed.is_string()) {
        return ctx.fail("the input is the name of a book, in quotes");
    }
    const auto name = parsed.get<std::string>();
    const auto book = ctx.read(BOOKS, name);
    const Level *levels = levels_of(book);
    if (levels == nullptr) {
        return book || book.is_absent() ? ctx.fail(no_book(name)) : Status(book);
    }

    Level found{};
    for (size_t cents = 1; cents < LEVELS; cents++) {
        const Level &level = levels[cents];
        if (level.bid > 0 && level.offered > 0) {
            return ctx.fail("both sides wait at " + std::to_string(cents) + " cents");
        }
        found = {found.orders + level.orders, found.bid + level.bid, found.offered + level.offered,
                 found.traded + level.traded};
    }
    const json sums = {
        {"orders", found.orders}, {"bid", found.bid}, {"offered", found.offered}, {"traded", found.traded}};
    const bool adds_up = std::memcmp(&found, &levels[0], sizeof found) == 0;
    return adds_up ? ctx.reply(sums.dump()) : ctx.fail(sums.dump() + " are not the sums of the book");
}

} // namespace

int main() {
    hm_options reading{};
    reading.read_only = true;

    halfmoon::App app;
    // The functions share no variables, so one process can run many of them.
    app.thread_safe(true);
    app.transactional_table(BOOKS).function("open", open_book).function("order", enter_order);
    return app.function("audit", audit, reading).serve();
}
