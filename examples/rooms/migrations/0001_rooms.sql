create table rooms (
    name text primary key,
    -- The fence: the latest owner's token, and the number of loads.
    token bigint not null,
    version bigint not null,
    messages bigint not null,
    visits bigint not null
);

create table messages (
    room text,
    id text,
    text text not null,
    -- In milliseconds since 1970.
    due bigint not null,
    -- Null while the message is scheduled.
    number bigint,
    -- How often an alarm has tried to publish it. After three attempts, it is parked.
    attempts integer not null default 0,
    parked boolean not null default false,
    primary key (room, id),
    unique (room, number)
);

create index alarms on messages (due, room) where number is null and not parked;
create index scheduled on messages (room, due) where number is null and not parked;
