// Prepaid credits. Each use is charged once, and feeds tell gateways and the warehouse about it.
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include <halfmoon.hpp>
#include <nlohmann/json.hpp>

using halfmoon::Bytes, halfmoon::Ctx, halfmoon::Status, halfmoon::Txn;
using nlohmann::json;

namespace {

// The credits of each customer, and each use by its id.
constexpr const char *BALANCES = "balances";
constexpr const char *CHARGES = "charges";
constexpr uint64_t HOUR_MS = 3'600'000;

struct Use {
    std::string id;
    std::string customer;
    uint32_t credits;
};

std::optional<Use> parse_use(json fields) {
    if (!fields.is_object()) {
        return std::nullopt;
    }
    const json &id = fields["id"], &customer = fields["customer"], &credits = fields["credits"];
    if (!id.is_string() || !customer.is_string() || !credits.is_number_unsigned() || credits > UINT32_MAX) {
        return std::nullopt;
    }
    return Use{id.get<std::string>(), customer.get<std::string>(), credits.get<uint32_t>()};
}

// Books the uses whose ids are new, all or none. `sign` is 1 for credits that are bought.
Status book(Txn &txn, const std::vector<Use> &uses, int64_t sign, bool may_owe) {
    std::vector<Bytes> ids;
    ids.reserve(uses.size());
    for (const Use &use : uses) {
        ids.emplace_back(use.id);
    }
    // One request fetches all ids. The reads below also see an id that this batch has twice.
    HALFMOON_TRY(txn.read_many(CHARGES, ids));

    std::map<std::string, int64_t> sums;
    for (const Use &use : uses) {
        if (const auto known = txn.read(CHARGES, use.id); !known.is_absent()) {
            HALFMOON_TRY(known);
            continue;
        }
        const int64_t credits = sign * use.credits;
        HALFMOON_TRY(txn.write(CHARGES, use.id, json{{"customer", use.customer}, {"credits", credits}}.dump()));
        sums[use.customer] += credits;
    }

    for (const auto &[customer, sum] : sums) {
        const auto old = txn.read(BALANCES, customer);
        HALFMOON_TRY(old.is_absent() ? Status() : Status(old));
        const int64_t balance = sum + (old ? std::stoll(std::string(old->text())) : 0);
        if (balance < 0 && !may_owe) {
            return txn.fail_expected("no credit");
        }
        HALFMOON_TRY(txn.write(BALANCES, customer, std::to_string(balance)));
    }
    return {};
}

// The input is a use, or an array of them.
Status book_input(Ctx &ctx, Bytes input, int64_t sign, bool may_owe) {
    const json parsed = json::parse(input.text(), nullptr, false);
    std::vector<Use> uses;
    for (const json &fields : parsed.is_array() ? parsed : json::array({parsed})) {
        const auto use = parse_use(fields);
        if (!use) {
            return ctx.fail("a use has an id, a customer and credits");
        }
        uses.push_back(*use);
    }
    HALFMOON_TRY(ctx.transaction([&](Txn &txn) { return book(txn, uses, sign, may_owe); }));
    return ctx.reply("null");
}

Status top_up(Ctx &ctx, Bytes input) { return book_input(ctx, input, 1, true); }
// Charges a use before it happens, unless its customer lacks the credits.
Status authorize(Ctx &ctx, Bytes input) { return book_input(ctx, input, -1, false); }
// Charges uses that have happened.
Status ingest(Ctx &ctx, Bytes input) { return book_input(ctx, input, -1, true); }

} // namespace

int main() {
    halfmoon::App app;
    app.feed(HOUR_MS).table(BALANCES).feed(72 * HOUR_MS).table(CHARGES).thread_safe(true);
    app.function("top_up", top_up).function("authorize", authorize).function("ingest", ingest);
    return app.serve();
}
