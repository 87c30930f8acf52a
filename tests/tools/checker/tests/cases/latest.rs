//! Cases for `latest` messages, which replace each other.

crate::cases! {
    only_the_newest_value_must_arrive: [] "
        open p; open s in=g; pub p g v1 1 latest=p; pub p g v2 2 latest=p; pub p g v3 3 latest=p
        ok p 1; ok p 2; ok p 3; got s g v3 #3; quiesced"
    the_newest_value_is_lost: [Lost] "
        open p; open s in=g; pub p g v1 1 latest=p; pub p g v2 2 latest=p; ok p 1; ok p 2
        got s g v1; quiesced"
    an_ordinary_message_is_not_replaced: [Lost] "
        open p; open s in=g; pub p g m1 1; ok p 1; pub p g v2 2 latest=p; ok p 2; got s g v2; quiesced"
    an_ordinary_message_replaces_nothing: [Lost] "
        open p; open s in=g; pub p g v1 1 latest=p; ok p 1; pub p g m2 2; ok p 2; got s g m2; close s"
    another_publishers_value_replaces_nothing: [Lost] "
        open p; open q; open s in=g; pub p g v1 1 latest=p; ok p 1; pub q g v2 1 latest=q; ok q 1
        got s g v2; quiesced"
    another_groups_value_replaces_nothing: [Lost] "
        open p; open s in=g; join s h 1; ok s 1; pub p g v1 1 latest=p; ok p 1; pub p h v2 2 latest=p; ok p 2
        got s h v2; quiesced"
    the_applications_servers_are_one_publisher: [] "
        open p plain; open q plain; open s in=g; pub p g v1 1 latest=app; ok p 1; pub q g v2 1 latest=app; ok q 1
        got s g v2; quiesced"
    an_earlier_value_of_the_application_replaces_nothing: [Lost] "
        open p plain; open q plain; open s in=g; pub p g v1 1 latest=app; ok p 1; pub q g v2 1 latest=app; ok q 1
        got s g v1; quiesced"
    either_of_two_concurrent_values_is_the_newest: [] "
        open p plain; open q plain; open s in=g; pub p g v1 1 latest=app; pub q g v2 1 latest=app; ok p 1; ok q 1
        got s g v1; quiesced"
    a_value_that_nobody_got_replaces_nothing: [Lost] "
        open p; open s in=g; pub p g v1 1 latest=p; ok p 1; pub p g v2 latest=p; quiesced"
    a_refused_value_replaces_nothing: [Lost] "
        open p; open s in=g; pub p g v1 1 latest=p; ok p 1; pub p g v2 2 latest=p ttl=1; err p 2 Forbidden; quiesced"
    a_value_without_an_echo_leaves_its_publisher_the_old_one: [Lost] "
        open p in=g; pub p g v1 1 latest=p; ok p 1; pub p g v2 2 latest=p noecho ttl=1; ok p 2; quiesced"
    a_value_after_a_leave_replaces_nothing: [Lost] "
        open p; open s in=g; pub p g v1 1 latest=p; ok p 1; leave s g 1; ok s 1
        pub p g v2 2 latest=p ttl=1; ok p 2; quiesced"
    a_value_that_expires_takes_the_old_one_with_it: [] "
        open p; open s in=g; pub p g v1 1 latest=p; ok p 1; pub p g v2 2 latest=p ttl=1; ok p 2; quiesced"
    a_session_may_end_before_the_new_value_arrives: [] "
        open p; open s in=g; pub p g v1 1 latest=p; pub p g m2 2; pub p g v3 3 latest=p; ok p 1; ok p 2; ok p 3
        got s g m2; close s"
    an_older_value_after_a_newer_one: [OutOfOrder] "
        open p; open s in=g; pub p g v1 1 latest=p; ok p 1; pub p g v2 2 latest=p; ok p 2
        got s g v2; got s g v1"
    a_replaced_value_is_not_sent_again: [] "
        open p; open s frames in=g; pub p g v1 1 latest=p; ok p 1; frame s g v1 #1; got s g v1 #1; drop s
        pub p g v2 2 latest=p; ok p 2; resume s; frame s g v2 #2; got s g v2 #2; quiesced"
    a_value_is_sent_again_until_it_is_replaced: [RedeliverySkipped] "
        open p; open s frames in=g; pub p g v1 1 latest=p; ok p 1; frame s g v1 #1; got s g v1 #1; drop s
        pub p g m2 2; ok p 2; resume s; frame s g m2 #2; got s g m2 #2; pub p g v3 3 latest=p"
}
