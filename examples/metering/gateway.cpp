// A gateway that makes up requests, and has many of them authorized at once on one connection. It keeps the
// balances of all customers from their feed, and turns away those without credits by itself.
#include <array>
#include <cstdint>
#include <cstdlib>
#include <iostream>
#include <map>
#include <string>

#include <halfmoon_client.hpp>
#include <poll.h>

constexpr uint64_t REQUESTS = 1000;
constexpr uint64_t AT_ONCE = 64;
constexpr std::array<const char *, 2> CUSTOMERS = {"ada", "bob"};

int main(int count, char **arguments) { // NOLINT(bugprone-exception-escape)
    if (count != 3) {
        std::cerr << "usage: gateway ENGINES NAME_OF_THE_RUN\n";
        return 2;
    }
    hm_client_options options{};
    options.servers = arguments[1];
    const halfmoon::Client client(options);
    hm_client_feed_request request{};
    request.table = "balances";
    request.snapshot = true;
    const halfmoon::Feed feed = client.changes(request);
    if (!feed) {
        std::cerr << "no client: " << client.error() << '\n';
        return 1;
    }

    std::map<std::string, int64_t> balances;
    uint64_t made = 0, served = 0, refused = 0;
    for (bool knows_all = false; served + refused < REQUESTS;) {
        std::array<pollfd, 2> ready = {{{client.fd(), POLLIN, 0}, {feed.fd(), POLLIN, 0}}};
        (void)poll(ready.data(), ready.size(), -1);

        while (const auto event = feed.next(0)) {
            if (!*event) {
                std::cerr << (*event)->message << '\n';
                return 1;
            }
            for (const hm_client_change &change : *event) {
                const std::string balance(halfmoon::value_of(change));
                balances[std::string(halfmoon::key_of(change))] = std::strtoll(balance.c_str(), nullptr, 10);
            }
            knows_all |= (*event)->complete;
        }
        while (const auto answer = client.next()) {
            if (!*answer && answer->message() != "no credit") {
                std::cerr << answer->message() << '\n';
                return 1;
            }
            (*answer ? served : refused) += 1;
        }

        for (; knows_all && made < REQUESTS && made < served + refused + AT_ONCE; made++) {
            const std::string customer = CUSTOMERS[made % CUSTOMERS.size()];
            const std::string id = arguments[2] + ("-" + std::to_string(made));
            std::string use = R"({"credits": 1, "id": ")";
            use.append(id).append(R"(", "customer": ")").append(customer).append("\"}");
            if (balances[customer] <= 0 || client.submit(made, "authorize", id, use) != HM_CLIENT_OK) {
                refused += 1;
            }
        }
    }
    std::cout << served << " served, " << refused << " refused\n";
}
