#!/bin/sh
# Generates a Rails app with a scaffold for notes, from the gems that the host has.
set -eu

rails new . --minimal --database postgresql --skip-bundle --skip-git --skip-listen --skip-sprockets --skip-test
# This debugger is the only gem that the packages of Rails do not bring.
sed -i /byebug/d Gemfile
bundle install --local
bin/rails generate scaffold Note text:string
