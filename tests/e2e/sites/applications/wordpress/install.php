<?php
// Installs a blog with the permalink structure in the first argument. Post 1 is WordPress's own "Hello world!".
define('WP_INSTALLING', true);
$_SERVER['HTTP_HOST'] = 'site.test';
require __DIR__ . '/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';

$user = wp_install('A blog', 'editor', 'editor@site.test', true, '', 'editor-password')['user_id'];
update_option('permalink_structure', $argv[1]);
delete_option('rewrite_rules');
// Avatars come from gravatar.com, and notifications look up the commenter's address in DNS.
foreach (['show_avatars', 'comments_notify', 'moderation_notify'] as $option) {
    update_option($option, 0);
}
$no_dialogs = ['welcomeGuide' => false, 'isPublishSidebarEnabled' => false];
update_user_meta($user, 'wp_persisted_preferences', ['core/edit-post' => $no_dialogs]);
wp_insert_post(['post_title' => 'Recipe', 'post_content' => 'The secret is nutmeg.', 'post_password' => 'sesame',
    'post_status' => 'publish', 'post_author' => $user]);
