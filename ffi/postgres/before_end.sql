set constraints all immediate; reset session authorization; reset role;
set local client_min_messages = warning
