#include "app.hpp"

int main() { return make_app().serve(); }
