# Runs one unit of Valkey's test suite against a server, for scripts/valkey-suite. The working directory is
# the checkout.
#
#   tclsh valkey-suite.tcl PORT UNIT SKIP_FILE
#
# Prints a line for each event, with tabs between the fields: "start NAME", then "uses COUNT COMMAND..." and
# "ok" or "err MESSAGE"; or "ignore NAME" for a test that is excluded by a tag. The tests are not changed.

lassign $argv server_port unit skip_file
set argv [list --host 127.0.0.1 --port $server_port --durable --ignore-encoding --ignore-digest \
    --tags "-needs:repl -needs:debug -needs:save -needs:config-maxmemory"]

proc read_file {path} {
    set file [open $path]
    try { return [read $file] } finally { close $file }
}

# Load the suite's helper up to its main program, which would start worker processes.
set helper [read_file tests/test_helper.tcl]
eval [string range $helper 0 [string first "\nif \{\$::client\} \{" $helper]]

namespace eval suite {
    variable skipped [split [read_file $::skip_file] "\n"] used {} sent 0 before {} name "" outcome ""
    variable probe [socket 127.0.0.1 $::server_port]
    fconfigure $probe -translation binary
}
set ::test_server_fd stdout

proc suite::report {args} {
    set fields [lmap field $args { regsub -all {[\t\r\n]} [string range $field 0 600] " " }]
    puts [join $fields "\t"]
    flush stdout
}

# The server's statistics also reveal the commands that scripts call and that tests write to a socket.
proc suite::command_statistics {} {
    puts -nonewline $suite::probe "INFO commandstats\r\n"
    flush $suite::probe
    if {![regexp {^\$(\d+)} [gets $suite::probe] -> length]} { return {} }
    regexp -all -inline {cmdstat_[^\r]*} [read $suite::probe [expr {$length + 2}]]
}

proc suite::record_command {call operation} {
    dict set suite::used [string tolower [lindex $call 2]] 1
    incr suite::sent
}
trace add execution ::valkey::__dispatch__raw__ enter suite::record_command

proc send_data_packet {channel status data {elapsed 0}} {
    if {$status eq "testing"} {
        set suite::before [suite::command_statistics]
        set suite::used {}
        set suite::sent 0
        suite::report start $suite::name
    } elseif {$suite::name eq ""} {
        if {$status eq "err"} { suite::report aborted $data }
    } elseif {$status eq "ignore"} {
        suite::report ignore $suite::name
    } elseif {$status in {ok err}} {
        foreach line [suite::command_statistics] {
            if {$line ni $suite::before && [regexp {cmdstat_([^:|]+)} $line -> command]} {
                dict set suite::used $command 1
            }
        }
        suite::report uses $suite::sent {*}[dict keys $suite::used]
        suite::report $status [join [lrange [split $data "\n"] 1 end]]
        set suite::outcome $status
    }
}

# Several tests can have the same name, so the name gets a number.
rename test suite_test
proc test {name args} {
    set suite::name "$name #[incr ::occurrences($name)]"
    set suite::outcome ""
    set channels [chan names]
    if {$suite::name ni $suite::skipped} { uplevel 1 [list suite_test $name {*}$args] }
    set suite::name ""
    # A failed test may leave a MULTI open or a client blocked, which would fail the following tests.
    if {$suite::outcome eq "err"} {
        reconnect
        lappend channels [r channel]
        foreach channel [chan names] { if {$channel ni $channels} { catch { close $channel } } }
    }
}

# The first block of this unit is tagged as needing its own server, but it runs on any.
if {$unit eq "unit/pubsubshard"} {
    rename start_server suite_start_server
    proc start_server {options code} {
        if {[incr ::blocks] == 1} { uplevel 1 [list suite_start_server {} $code] }
    }
}

execute_test_file $unit
