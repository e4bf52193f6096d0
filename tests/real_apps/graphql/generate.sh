#!/bin/sh
# PostGraphile derives its API from the tables, so they are all that the app consists of.
set -eu

echo 'create table notes (id serial primary key, text text not null)' >schema.sql
