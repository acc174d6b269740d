#pragma once

#include <halfmoon.hpp>

// The functions and tables of this program.
halfmoon::App make_app();
